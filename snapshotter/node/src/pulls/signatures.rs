//! The registries whose images podman, buildah, skopeo or CRI-O expect to be signed.
//!
//! They look for signatures under the name of the host that has sent the manifest, and find none under the mirror's.
//! A policy says where signatures are demanded. A command can name any file as its policy, so a place for signatures in
//! `registries.d` counts too.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use nydus_host::text;
use serde::Deserialize;

use super::registries_conf::entry_of;
use crate::files;

/// Each may have a `policy.json` and a `registries.d`.
const SYSTEM: [&str; 3] = ["etc/containers", "usr/share/containers", "etc/crio"];
/// The same, in a home directory.
const PERSONAL: &str = ".config/containers";
/// CRI-O's policies by namespace, unless its configuration names another directory.
const CRIO_POLICIES: &str = "etc/crio/policies";
/// Where signatures are looked for without any setting. Distributions repeat it in their sample.
const BUILT_IN_LOOKASIDE: &str = "file:///var/lib/containers/sigstore";

/// Whether each scope of one file has signatures. The empty scope stands for all others.
type Scopes = BTreeMap<String, bool>;

/// The files of the system and of its users.
#[derive(Debug, Default)]
pub(super) struct Signatures(Vec<(PathBuf, Scopes)>);

impl Signatures {
    /// Reads the files below `root`.
    pub(super) fn find(root: &Path) -> Result<Self> {
        let mut found = Self::default();
        for directory in SYSTEM {
            found.add_policy(root.join(directory).join("policy.json"))?;
            found.add_places(&root.join(directory))?;
        }
        for policy in crio_policies(root)? {
            found.add_policy(policy)?;
        }
        for home in homes(root)? {
            // A user's broken or hidden file must not stop the sharing of all others.
            let directory = home.join(PERSONAL);
            found.add_policy(directory.join("policy.json")).ok();
            found.add_places(&directory).ok();
        }
        Ok(found)
    }

    /// Returns a file by which some image of `registry` has signatures.
    pub(super) fn file_for(&self, registry: &str) -> Option<&Path> {
        let is_part = |scope: &str| scope.strip_prefix(registry).is_some_and(|rest| rest.starts_with('/'));
        let has_signatures = |scopes: &Scopes| {
            let whole = entry_of(scopes, registry).or(scopes.get(""));
            whole == Some(&true) || scopes.iter().any(|(scope, is_signed)| *is_signed && is_part(scope))
        };
        let (file, _) = self.0.iter().find(|(_, scopes)| has_signatures(scopes))?;
        Some(file)
    }

    fn add_policy(&mut self, path: PathBuf) -> Result<()> {
        let Some(text) = files::read(&path)? else {
            return Ok(());
        };
        let mut policy: Policy = text::from_json(text).with_context(|| format!("{} is invalid", path.display()))?;
        let mut scopes = policy.transports.remove("docker").unwrap_or_default();
        scopes.entry(String::new()).or_insert(policy.default);
        let scopes = scopes
            .into_iter()
            .map(|(scope, all)| (scope, all.iter().any(Requirement::needs_signature)));
        self.0.push((path, scopes.collect()));
        Ok(())
    }

    fn add_places(&mut self, directory: &Path) -> Result<()> {
        for path in files_in(&directory.join("registries.d"), "yaml")? {
            let text = files::read(&path)?.unwrap_or_default();
            let documents = serde_saphyr::from_multiple::<Option<Places>>(&text);
            let documents = documents.with_context(|| format!("{} is invalid", path.display()))?;
            let places = documents.into_iter().flatten().next().unwrap_or_default();
            let mut scopes = Scopes::new();
            for (scope, place) in places.docker.unwrap_or_default() {
                let place = place.unwrap_or_default();
                scopes.insert(
                    scope,
                    place.has_lookaside() || place.use_sigstore_attachments == Some(true),
                );
            }
            // The default applies to the mirror too, which passes attachments on. Only a lookaside has other paths there.
            let has_default = places.default_docker.is_some_and(|place| place.has_lookaside());
            scopes.insert(String::new(), has_default);
            self.0.push((path, scopes));
        }
        Ok(())
    }
}

/// A `policy.json`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Policy {
    default: Vec<Requirement>,
    transports: BTreeMap<String, BTreeMap<String, Vec<Requirement>>>,
}

#[derive(Deserialize)]
struct Requirement {
    #[serde(rename = "type")]
    kind: String,
}

impl Requirement {
    fn needs_signature(&self) -> bool {
        !["insecureAcceptAnything", "reject"].contains(&&*self.kind)
    }
}

/// A file of `registries.d`, in which any value may be empty.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct Places {
    default_docker: Option<Place>,
    docker: Option<BTreeMap<String, Option<Place>>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct Place {
    lookaside: Option<String>,
    /// The earlier name of `lookaside`.
    sigstore: Option<String>,
    use_sigstore_attachments: Option<bool>,
}

impl Place {
    fn has_lookaside(&self) -> bool {
        let mut urls = self.lookaside.iter().chain(&self.sigstore);
        urls.any(|url| !["", BUILT_IN_LOOKASIDE].contains(&url.trim_end_matches('/')))
    }
}

/// Returns the policies that CRI-O's configuration names, and those in its directories of policies.
fn crio_policies(root: &Path) -> Result<BTreeSet<PathBuf>> {
    let mut policies = files_in(&root.join(CRIO_POLICIES), "json")?;
    let drop_ins = files::list(&root.join("etc/crio/crio.conf.d"))?;
    for path in drop_ins.into_iter().chain([root.join("etc/crio/crio.conf")]) {
        if !path.is_file() {
            continue;
        }
        let file: toml::Table = text::from_toml(&files::read(&path)?.unwrap_or_default())
            .with_context(|| format!("{} is invalid", path.display()))?;
        let named = |key: &str| {
            let value = file.get("crio")?.get("image")?.get(key)?.as_str()?;
            Some(root.join(value.strip_prefix('/')?))
        };
        policies.extend(named("signature_policy"));
        if let Some(directory) = named("signature_policy_dir") {
            policies.extend(files_in(&directory, "json")?);
        }
    }
    Ok(policies)
}

/// Returns the home directories. Users of a directory service are not in `/etc/passwd`.
fn homes(root: &Path) -> Result<BTreeSet<PathBuf>> {
    let mut homes = files::list(&root.join("home"))?;
    let users = files::read(&root.join("etc/passwd"))?.unwrap_or_default();
    let listed = users
        .lines()
        .filter_map(|user| user.split(':').nth(5)?.strip_prefix('/'));
    homes.extend(listed.map(|home| root.join(home)));
    homes.extend(std::env::home_dir().and_then(|own| Some(root.join(own.strip_prefix("/").ok()?))));
    Ok(homes)
}

fn files_in(directory: &Path, extension: &str) -> Result<BTreeSet<PathBuf>> {
    let mut files = files::list(directory)?;
    files.retain(|file| file.extension() == Some(extension.as_ref()));
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLICY: &str = "etc/containers/policy.json";
    const PLACES: &str = "etc/containers/registries.d/own.yaml";
    const SIGNED: &str = r#"[{"type": "signedBy"}]"#;
    const ANY: &str = r#"[{"type": "insecureAcceptAnything"}]"#;

    fn is_signed(files: &[(&str, &str)]) -> Result<bool> {
        let root = tempfile::tempdir()?;
        for (name, text) in files {
            files::replace(&root.path().join(name), Some(text), 0o644)?;
        }
        Ok(Signatures::find(root.path())?.file_for("r.example:5000").is_some())
    }

    fn policy(default: &str, scopes: &[(&str, &str)]) -> String {
        let scopes = Vec::from_iter(scopes.iter().map(|(scope, rule)| format!("\"{scope}\": {rule}"))).join(",");
        format!(r#"{{"default": {default}, "transports": {{"docker": {{{scopes}}}, "dir": {{"": {SIGNED}}}}}}}"#)
    }

    #[test]
    fn most_specific_scope_of_each_image_decides() {
        let sigstore = r#"[{"type": "insecureAcceptAnything"}, {"type": "sigstoreSigned"}]"#;
        for (default, scopes, expected) in [
            (ANY, &[][..], false),
            (r#"[{"type": "reject"}]"#, &[], false),
            (SIGNED, &[], true),
            (SIGNED, &[("", ANY)], false),
            (ANY, &[("", sigstore)], true),
            (SIGNED, &[("r.example:5000", ANY)], false),
            (SIGNED, &[("r.example:5000/open", ANY)], true),
            (ANY, &[("r.example:5000", ANY), ("r.example:5000/a/b:1", SIGNED)], true),
            (ANY, &[("*.example", SIGNED)], true),
            (ANY, &[("*.example", SIGNED), ("r.example:5000", ANY)], false),
            (ANY, &[("r.example", SIGNED), ("r.example:50001/a", SIGNED)], false),
        ] {
            let text = policy(default, scopes);
            assert_eq!(is_signed(&[(POLICY, &text)]).unwrap(), expected, "{text}");
        }
    }

    #[test]
    fn place_for_signatures_counts_without_a_policy() {
        for (text, expected) in [
            ("# Nothing.\n", false),
            ("default-docker:\n#  lookaside: https://s.example\ndocker:\n", false),
            (
                "default-docker:\n  sigstore: file:///var/lib/containers/sigstore\n",
                false,
            ),
            ("default-docker:\n  lookaside-staging: file:///tmp\n", false),
            ("default-docker:\n  lookaside: https://s.example\n", true),
            (
                "docker:\n  r.example:5000/a:\n    use-sigstore-attachments: true\n",
                true,
            ),
            ("docker:\n  '*.example':\n    sigstore: https://s.example\n", true),
            ("docker:\n  other.example:\n    lookaside: https://s.example\n", false),
        ] {
            assert_eq!(is_signed(&[(PLACES, text)]).unwrap(), expected, "{text}");
        }
    }

    #[test]
    fn policies_of_users_and_of_crio_count() {
        let text = policy(SIGNED, &[]);
        let users = ("etc/passwd", "ci:x:7:7::/srv/ci:/bin/sh\n");
        let crio = (
            "etc/crio/crio.conf.d/10",
            "[crio.image]\nsignature_policy = '/own.json'\nsignature_policy_dir = '/spaces'",
        );
        for path in [
            "home/ann/.config/containers/policy.json",
            "srv/ci/.config/containers/policy.json",
            "usr/share/containers/policy.json",
            "etc/crio/policy.json",
            "etc/crio/policies/team.json",
            "own.json",
            "spaces/team.json",
        ] {
            assert!(is_signed(&[users, crio, (path, &text)]).unwrap(), "{path}");
        }
    }

    #[test]
    fn only_a_broken_file_of_the_system_is_an_error() {
        assert!(is_signed(&[(POLICY, "{")]).is_err());
        assert!(!is_signed(&[("home/ann/.config/containers/policy.json", "{")]).unwrap());
    }
}
