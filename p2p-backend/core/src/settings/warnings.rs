//! The settings that weaken a protection of docs/operate/security.md, or that have no effect.

use super::source::Kind;
use super::{ANY_REGISTRY, Settings};

/// Returns a log line for each setting that weakens security or has no effect.
pub fn warnings(settings: &Settings) -> Vec<String> {
    let mut lines = unverified_upstreams(settings);
    let lends =
        settings.registries.iter().any(|it| it.lend.is_some()) || settings.sources.iter().any(|it| it.lend.is_some());
    let others = [
        (
            settings.registries.iter().any(|registry| registry.name == ANY_REGISTRY),
            "with the registry `*`, a caller can have the nodes read and cache from any public host, which evicts \
             other data; list the registries instead",
        ),
        (
            settings.swarm.as_ref().is_some_and(|swarm| !swarm.tls),
            "swarm.tls is off: whatever is on the path between nodes can read private blobs, and act as a member",
        ),
        (
            lends && !settings.listen.ip().is_loopback() && settings.proxy.username.is_none(),
            "any machine that reaches `listen` reads with the shared account (`lend`); set proxy.username and \
             proxy.password_file",
        ),
        (
            !settings.proxy.rules.is_empty() && !settings.sources.iter().any(|source| source.kind == Kind::Files),
            "proxy rules apply only to configured hosts, and no file server is; add a [[source]] with kind = \
             \"files\" for each",
        ),
    ];
    for (applies, line) in others {
        if applies {
            lines.push(line.to_owned());
        }
    }
    lines
}

/// Returns a warning for each upstream with `skip_verify`.
fn unverified_upstreams(settings: &Settings) -> Vec<String> {
    let mirrors = settings
        .mirrors
        .iter()
        .filter(|it| it.skip_verify)
        .map(|it| it.url.origin().ascii_serialization());
    let registries = settings
        .registries
        .iter()
        .filter(|it| it.skip_verify)
        .map(|it| it.name.clone());
    let sources = settings
        .sources
        .iter()
        .filter(|it| it.skip_verify)
        .map(|it| format!("source {}", it.name));
    let unverified = |name| {
        format!(
            "certificates are NOT verified for {name} and the hosts that it redirects to; use ca_files instead of \
                  skip_verify"
        )
    };
    mirrors.chain(registries).chain(sources).map(unverified).collect()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn each_weakening_gets_one_line() {
        let of = |text: &str| warnings(&Settings::parse(text, Path::new("x")).unwrap().checked().unwrap());
        let lent = "listen = '0.0.0.0:1'\n[[registry]]\nname = 'r'\nlend = { username = 'u', password_file = '/p' }\n";
        for (text, expected) in [
            (
                "[[registry]]\nname = 'r.example'\nskip_verify = true",
                "NOT verified for r.example",
            ),
            (
                "[[mirror]]\nurl = 'https://m'\nskip_verify = true",
                "NOT verified for https://m ",
            ),
            (
                "[[source]]\nname = 's'\nkind = 'pypi'\nurl = 'https://s'\nskip_verify = true",
                "for source s ",
            ),
            ("[[registry]]\nname = '*'", "any public host"),
            ("[swarm]\ntls = false", "swarm.tls"),
            (lent, "proxy.username"),
            ("[[proxy.rule]]\nregex = '.*'", "configured hosts"),
        ] {
            assert!(
                matches!(&of(text)[..], [line] if line.contains(expected)),
                "{text}: {:?}",
                of(text)
            );
        }
        assert_eq!(
            of(&format!("{lent}[proxy]\nusername = 'u'\npassword_file = '/p'\n[swarm]")),
            [""; 0]
        );
    }
}
