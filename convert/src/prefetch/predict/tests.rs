use std::collections::HashMap;
use std::ffi::OsString;

use nydus_rafs::{Node, Stat};

use super::*;

/// An image of small files.
struct Image {
    tree: Tree,
    contents: HashMap<NodeId, Vec<u8>>,
}

impl Contents for HashMap<NodeId, Vec<u8>> {
    fn digest(&self, file: NodeId) -> Option<Digest> {
        Some(nydus_rafs::Algorithm::Sha256.digest(self.get(&file)?))
    }

    fn read(&mut self, file: NodeId, range: Range<u64>) -> Option<Vec<u8>> {
        let content = self.get(&file)?;
        let end = usize::try_from(range.end).unwrap().min(content.len());
        content
            .get(usize::try_from(range.start).unwrap()..end)
            .map(<[u8]>::to_vec)
    }
}

/// Only the notes of an earlier prediction say what its files have.
struct Unreadable<'c>(&'c HashMap<NodeId, Vec<u8>>);

impl Contents for Unreadable<'_> {
    fn digest(&self, file: NodeId) -> Option<Digest> {
        self.0.digest(file)
    }

    fn read(&mut self, _: NodeId, _: Range<u64>) -> Option<Vec<u8>> {
        None
    }
}

impl Image {
    fn new(files: &[(&str, &[u8])], links: &[(&str, &str)]) -> Self {
        let mut image = Self {
            tree: Tree::new(Stat::default()),
            contents: HashMap::new(),
        };
        for (path, content) in files {
            let kind = NodeKind::Regular {
                size: content.len() as u64,
                chunks: Default::default(),
            };
            let id = image.add(path, kind);
            image.contents.insert(id, content.to_vec());
        }
        for (path, target) in links {
            image.add(path, NodeKind::Symlink(OsString::from(target)));
        }
        image
    }

    fn add(&mut self, path: &str, kind: NodeKind) -> NodeId {
        let node = |kind| Node {
            stat: Stat {
                permissions: 0o755,
                ..Stat::default()
            },
            xattrs: Default::default(),
            kind,
            implied: false,
        };
        let mut at = Tree::ROOT;
        let (directories, name) = path[1..].rsplit_once('/').unwrap_or(("", &path[1..]));
        for part in directories.split('/').filter(|part| !part.is_empty()) {
            let known = self.tree.children(at).unwrap().get(std::ffi::OsStr::new(part)).copied();
            let next = known.unwrap_or_else(|| self.tree.add(node(NodeKind::Directory(Default::default()))));
            self.enter(at, part, next);
            at = next;
        }
        let id = self.tree.add(node(kind));
        self.enter(at, name, id);
        id
    }

    fn enter(&mut self, directory: NodeId, name: &str, id: NodeId) {
        let NodeKind::Directory(children) = &mut self.tree.node_mut(directory).kind else {
            panic!("{name}")
        };
        children.insert(OsString::from(name).into(), id);
    }

    fn start(&mut self, words: &[&str]) -> Vec<String> {
        let command = Command {
            words: words.iter().map(|word| (*word).to_owned()).collect(),
            path: vec!["/bin".into()],
            directory: "/app".into(),
            ..Command::default()
        };
        let mut notes = Notes::default();
        let files = predict(&self.tree, &command, &mut self.contents, &mut notes);
        let mut notes = Notes::decode(&notes.encode().unwrap());
        assert_eq!(
            predict(&self.tree, &command, &mut Unreadable(&self.contents), &mut notes),
            files
        );
        files
            .into_iter()
            .map(|path| path.into_os_string().into_string().unwrap())
            .collect()
    }
}

/// A static executable.
const STATIC: &[u8] = b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0\x02\0\x3e\0\x01\0\0\0\0\0\0\0\0\0\0\0\x40\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x40\0\x38\0\0\0\0\0\0\0\0\0";

#[test]
fn script_leads_to_interpreter_and_modules() {
    let lib = "/usr/lib/python3.11";
    let mut image = Image::new(
        &[
            ("/app/start.sh", b"#!/bin/sh\nexec python3 main.py\n"),
            ("/bin/dash", STATIC),
            ("/usr/bin/python3.11", STATIC),
            (
                "/app/main.py",
                b"import json\nfrom own.part import thing\nimport os, missing\n",
            ),
            ("/app/own/__init__.py", b""),
            ("/app/own/part.py", b"from . import other\n"),
            ("/app/own/other.py", b"import main\n"),
            ("/app/own/unused.py", b"import json\n"),
            (
                &format!("{lib}/json/__init__.py"),
                b"from .decoder import JSONDecoder\n",
            ),
            (&format!("{lib}/json/decoder.py"), b"import json\n"),
            (&format!("{lib}/os.py"), b"import json\n"),
            (&format!("{lib}/encodings/__init__.py"), b"x"),
        ],
        &[("/bin/sh", "dash"), ("/bin/python3", "../usr/bin/python3.11")],
    );
    let expected = [
        "/app/start.sh",
        "/bin/dash",
        "/usr/bin/python3.11",
        "/usr/lib/python3.11/encodings/__init__.py",
        "/app/main.py",
        "/usr/lib/python3.11/json/__init__.py",
        "/usr/lib/python3.11/json/decoder.py",
        "/app/own/part.py",
        "/app/own/other.py",
    ];
    assert_eq!(image.start(&["./start.sh"]), expected);
    assert_eq!(image.start(&["nothing"]), [""; 0]);
}

#[test]
fn valid_bytecode_replaces_source() {
    let bytecode = |size: u32| {
        [
            &[0, 0, 0, 0][..],
            &0u32.to_le_bytes(),
            &0u32.to_le_bytes(),
            &size.to_le_bytes(),
        ]
        .concat()
    };
    let valid = bytecode(11);
    let stale = bytecode(12);
    let mut image = Image::new(
        &[
            ("/bin/python3.9", STATIC),
            ("/app/main.py", b"import a, c"),
            ("/app/a.py", b"import b   "),
            ("/app/b.py", b"x"),
            ("/app/c.py", b"x"),
            ("/app/__pycache__/a.cpython-39.pyc", &valid),
            ("/app/__pycache__/c.cpython-39.pyc", &stale),
        ],
        &[],
    );
    let expected = [
        "/bin/python3.9",
        "/app/main.py",
        "/app/__pycache__/a.cpython-39.pyc",
        "/app/b.py",
        "/app/__pycache__/c.cpython-39.pyc",
        "/app/c.py",
    ];
    assert_eq!(image.start(&["python3.9", "main.py"]), expected);
}

#[test]
fn node_program_leads_to_packages() {
    let mut image = Image::new(
        &[
            ("/bin/node", STATIC),
            ("/app/server.js", b"const web = require('web'); require('./lib');"),
            ("/app/lib/index.js", b"require('../server')"),
            ("/app/node_modules/web/package.json", br#"{"main": "./main"}"#),
            ("/app/node_modules/web/main.js", b"require('fs')"),
        ],
        &[],
    );
    let expected = [
        "/bin/node",
        "/app/server.js",
        "/app/node_modules/web/package.json",
        "/app/node_modules/web/main.js",
        "/app/lib/index.js",
    ];
    assert_eq!(image.start(&["node", "server.js"]), expected);
}

#[test]
fn json_in_strings_of_json_does_not_overflow_the_stack() {
    // `serde_json` parses the string under this key, which must not give it a new limit of depth.
    let package = (0..60).fold(String::from("0"), |inner, _| {
        let arrays = ["[".repeat(120), inner, "]".repeat(120)].concat();
        let escaped = arrays.replace('\\', r"\u005c").replace('"', r"\u0022");
        format!(r#"{{"$serde_json::private::RawValue":"{escaped}"}}"#)
    });
    let files: [(&str, &[u8]); 4] = [
        ("/bin/node", STATIC),
        ("/app/server.js", b"require('web')"),
        ("/app/node_modules/web/package.json", package.as_bytes()),
        ("/app/node_modules/web/index.js", b"require('fs')"),
    ];
    let start = Image::new(&files, &[]).start(&["node", "server.js"]);
    assert_eq!(start, files.map(|(path, _)| path));
}

#[test]
fn endless_references_are_bounded() {
    let names: Vec<(String, String)> = (0..3000u32)
        .map(|n| (format!("/app/m{n}.py"), format!("import m{}, m{}", n + 1, n / 2)))
        .collect();
    let mut files: Vec<(&str, &[u8])> = names
        .iter()
        .map(|(path, text)| (path.as_str(), text.as_bytes()))
        .collect();
    files.push(("/bin/python3.9", STATIC));
    let mut image = Image::new(&files, &[("/app/loop", "loop")]);
    assert_eq!(image.start(&["python3.9", "m0.py", "loop"]).len(), MAX_FILES);
}

#[test]
fn hostile_scripts_have_bounded_cost() {
    let name = "n".repeat(200_000);
    let names = "a,".repeat(200_000);
    let script = format!("A='x {}'\n{}", ". ".repeat(30_000), "$A\ncd deeper\n".repeat(50_000));
    let module = format!(
        "from {name} import {names}\nimport {}\nfrom a import (\n{}",
        "a.".repeat(200_000),
        "b,\n".repeat(200_000)
    );
    let variable = Reference::Program("x".into());
    assert!(
        shell::commands(script.as_bytes(), Path::new("/"), shell::CommandPlace::ScriptFile)
            .iter()
            .filter(|found| **found == variable)
            .count()
            < 100
    );
    assert!(python::imports(module.as_bytes(), Path::new("/")).len() <= 2 * MAX_REFERENCES);
    let mut image = Image::new(
        &[
            ("/bin/python3.9", STATIC),
            ("/app/main.py", module.as_bytes()),
            ("/app/start.sh", script.as_bytes()),
        ],
        &[],
    );
    assert_eq!(
        image.start(&["python3.9", "main.py", "start.sh"]),
        ["/bin/python3.9", "/app/main.py", "/app/start.sh"]
    );
}
