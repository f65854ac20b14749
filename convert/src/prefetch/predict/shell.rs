//! Static analysis of the programs and files that shell scripts use.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use super::{MAX_REFERENCES, Reference};

/// The size limits of one expanded command, and of all commands of a script.
const MAX_COMMAND_LEN: usize = 64 << 10;
const MAX_EXPANDED_LEN: usize = 2 << 20;

/// Shell builtins, for which no file is read.
const BUILTINS: [&str; 12] = [
    "echo", "printf", "test", "[", "[[", "true", "false", "kill", "pwd", "time", "read", "type",
];

/// Programs and shell keywords that are followed by another command.
const PREFIXES: [&str; 26] = [
    "exec",
    "env",
    "command",
    "sudo",
    "gosu",
    "su-exec",
    "setpriv",
    "chroot",
    "nice",
    "nohup",
    "tini",
    "dumb-init",
    "xargs",
    "if",
    "then",
    "else",
    "elif",
    "while",
    "until",
    "do",
    "!",
    "{",
    "time",
    "eval",
    "source",
    ".",
];

/// Where a shell command stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CommandPlace {
    /// The container's own command, whose arguments may be further commands, as those of an entry point are.
    ContainerCommand,
    ScriptFile,
}

/// Returns the interpreter of a `#!` script and its first argument.
pub(super) fn interpreter(text: &[u8]) -> Vec<Reference> {
    let line = text
        .split(|byte| *byte == b'\n')
        .next()
        .and_then(|line| line.strip_prefix(b"#!"));
    let line = String::from_utf8_lossy(line.unwrap_or_default()).into_owned();
    let words = line
        .split_whitespace()
        .filter(|word| !word.starts_with('-') && !word.contains('='));
    words.take(2).map(|word| Reference::Program(word.into())).collect()
}

/// Returns the references of a script, tracking constant variables and `cd`.
pub(super) fn commands(text: &[u8], directory: &Path, place: CommandPlace) -> Vec<Reference> {
    let text = String::from_utf8_lossy(text);
    let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
    let mut directory = directory.to_owned();
    let mut variables = HashMap::new();
    let mut references = Vec::new();
    let mut left = MAX_EXPANDED_LEN;
    for command in lines.flat_map(|line| {
        line.replace("$(", "(")
            .split([';', '|', '&', '(', ')', '`'])
            .map(str::to_owned)
            .collect::<Vec<_>>()
    }) {
        let command = expand(command.trim(), &variables);
        // Expansion can multiply a script's size, so the total is bounded.
        left = match left.checked_sub(command.len() + 1) {
            Some(left) if references.len() < MAX_REFERENCES => left,
            _ => break,
        };

        let words: Vec<String> = command
            .split_whitespace()
            .map(|word| word.trim_matches(['"', '\'']).to_owned())
            .collect();
        match (command.split_once('='), words.as_slice()) {
            (Some((name, value)), _) if is_variable(name) && (words.len() == 1 || value.starts_with(['"', '\''])) => {
                variables.insert(name.to_owned(), value.trim_matches(['"', '\'']).to_owned());
            }
            (_, [cd, target]) if cd == "cd" && !target.contains('$') => {
                if directory.as_os_str().len() + target.len() < 4096 {
                    directory.push(target);
                }
            }
            _ => references.extend(simple_command(&words, &directory, place)),
        }
    }
    references
}

fn is_variable(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

/// Expands known variables. Returns the text unchanged if the result would be too long.
fn expand(text: &str, variables: &HashMap<String, String>) -> String {
    let mut expanded = String::new();
    let mut parts = text.split('$');
    expanded.extend(parts.next());
    for part in parts {
        let braced = part.strip_prefix('{').and_then(|rest| rest.split_once('}'));
        let end = part
            .find(|next: char| !next.is_ascii_alphanumeric() && next != '_')
            .unwrap_or(part.len());
        let (name, rest) = braced.unwrap_or_else(|| part.split_at(end));
        match variables.get(name) {
            Some(value) => expanded.extend([value, rest]),
            None => expanded.extend(["$", part]),
        }
        if expanded.len() > MAX_COMMAND_LEN {
            return text.to_owned();
        }
    }
    expanded
}

/// Returns the references of one command. The arguments of a container's command may be another command, as with an
/// entry point.
pub(super) fn simple_command(words: &[String], directory: &Path, place: CommandPlace) -> Vec<Reference> {
    let mut references = Vec::new();
    let is_container_command = place == CommandPlace::ContainerCommand;
    let mut expects_program = true;
    let mut before = "";
    for word in words {
        // The argument of `sh -c` is a script itself.
        if before == "-c" && is_container_command {
            references.extend(commands(word.as_bytes(), directory, CommandPlace::ContainerCommand));
            before = word;
            continue;
        }

        // Variables, globs, redirections and leading assignments name no file that is known in advance.
        let is_assignment = word.split_once('=').is_some_and(|(name, _)| !name.contains(['/', '-']));
        if word.is_empty() || word.contains(['$', '*', '<', '>']) || is_assignment && expects_program {
            before = word;
            continue;
        }

        // `python -m` runs a module, or a package's `__main__`.
        if before == "-m" {
            references.push(Reference::module(word, directory));
            references.push(Reference::module(&format!("{word}.__main__"), directory));
        } else if expects_program {
            if !BUILTINS.contains(&word.as_str()) && !word.starts_with('-') {
                references.push(Reference::Program(word.into()));
            }
            // Of these, the first argument is a user or a directory.
            let takes_one = matches!(before, "gosu" | "su-exec" | "chroot");
            expects_program = PREFIXES.contains(&word.as_str()) || word.starts_with('-') || takes_one;
        } else if !word.starts_with('-') {
            if word.starts_with('/') || word.contains('.') {
                references.push(Reference::File(directory.join(word)));
            } else if let Some((module, _)) = word.split_once(':').filter(|_| is_container_command) {
                // `gunicorn package.module:application`
                references.push(Reference::module(module, directory));
            } else if is_container_command && !word.contains('/') {
                references.push(Reference::Program(PathBuf::from(word)));
            }
        }
        before = word;
    }
    references
}

#[cfg(test)]
mod tests {
    use super::*;

    fn program(name: &str) -> Reference {
        Reference::Program(name.into())
    }

    #[test]
    fn scripts_reference_programs_and_files() {
        let script = b"#!/bin/bash -e\n# comment: rm -rf /\nset -e\n. /etc/profile\nif [ -n \"$X\" ]; then gosu app server /app/a.conf & fi\nexec python3 /app/main.py \"$@\"\n";
        assert_eq!(interpreter(script), [program("/bin/bash")]);
        assert_eq!(
            interpreter(b"#!/usr/bin/env -S A=1 node\n"),
            [program("/usr/bin/env"), program("node")]
        );
        let found = commands(script, Path::new("/"), CommandPlace::ScriptFile);
        for expected in [
            program("gosu"),
            program("server"),
            program("python3"),
            Reference::File("/app/main.py".into()),
        ] {
            assert!(found.contains(&expected), "{expected:?} in {found:?}");
        }
        for other in ["rm", "[", "$@"] {
            assert!(!found.contains(&program(other)), "{other} in {found:?}");
        }
    }

    #[test]
    fn constant_variables_and_cd_are_tracked() {
        let script = b"B=/opt/bin\nU='gosu app'\nA=$A$A\ncd /srv\n$U ${B}/server --x=$Y\necho $(exec node main.js)\n";
        let found = commands(script, Path::new("/"), CommandPlace::ScriptFile);
        for expected in [program("gosu"), program("node"), Reference::File("/srv/main.js".into())] {
            assert!(found.contains(&expected), "{expected:?} in {found:?}");
        }
        assert!(found.iter().any(|reference| matches!(reference, Reference::Program(path) | Reference::File(path) if path.ends_with("opt/bin/server"))), "{found:?}");
        let doubling = format!("A=xxxxxxxx\n{}", "A=$A$A$A$A\n".repeat(1000));
        assert!(commands(doubling.as_bytes(), Path::new("/"), CommandPlace::ScriptFile).is_empty());
    }

    #[test]
    fn container_command_may_nest_commands() {
        let words = |text: &str| -> Vec<String> { text.split(' ').map(str::to_owned).collect() };
        let found = simple_command(
            &words("/entry.sh postgres -c x=1"),
            Path::new("/"),
            CommandPlace::ContainerCommand,
        );
        assert_eq!(found[..2], [program("/entry.sh"), program("postgres")]);
        let shell = [
            vec!["sh".to_owned(), "-c".to_owned()],
            vec!["exec java -jar app.jar".to_owned()],
        ]
        .concat();
        let found = simple_command(&shell, Path::new("/srv"), CommandPlace::ContainerCommand);
        assert!(
            found.contains(&program("java")) && found.contains(&Reference::File("/srv/app.jar".into())),
            "{found:?}"
        );
    }
}
