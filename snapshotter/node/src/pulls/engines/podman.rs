//! podman, buildah and CRI-O, which read `registries.conf`.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::Result;
use nydus_host::text;

use super::{Extent, Journal, Outcome, Pulls, Request};
use crate::files::{self, Change};
use crate::journal::Reader;
use crate::pulls::registries_conf;
use crate::pulls::signatures::Signatures;
use crate::service::{self, systemctl};

/// The programs, each with its name.
const FAMILY: [(&str, &str); 3] = [("podman", "podman"), ("buildah", "buildah"), ("crio", "CRI-O")];
const CRIO_UNIT: &str = "crio.service";

pub(super) struct Podman {
    pub(super) drop_in: Option<Change>,
    pub(super) withheld: BTreeSet<String>,
}

/// Returns the names of those that are installed.
pub(super) fn installed() -> Vec<&'static str> {
    let installed = FAMILY.iter().filter(|(program, _)| service::is_installed(program));
    installed.map(|(_, name)| *name).collect()
}

impl Podman {
    pub(super) fn plan(request: Option<&Request>, extent: Extent, earlier: &Pulls) -> Result<(Self, Option<Outcome>)> {
        let names = installed();
        let mut outcome = Outcome {
            name: names.first().copied().unwrap_or_default().to_owned(),
            ..Outcome::default()
        };
        let directory = Path::new(registries_conf::DIRECTORY);
        let path = registries_conf::path(directory);
        let current = files::read(&path)?;
        let mut wanted = None;
        let mut withheld = BTreeSet::new();
        if let Some(mut request) = request.cloned().filter(|_| !names.is_empty()) {
            if extent == Extent::Present {
                let text = current.as_deref().unwrap_or_default();
                request
                    .registries
                    .retain(|registry| registries_conf::has(text, registry) || earlier.withheld.contains(registry));
            }
            let planned = Signatures::find(Path::new("/"))
                .and_then(|signatures| registries_conf::plan(directory, &request, &signatures));
            let limits = &mut outcome.limits;
            let drop_in = planned.unwrap_or_else(|error| {
                limits.push(format!("{}: correct that", text::report(&*error)));
                Default::default()
            });
            if names.len() > 1 && !drop_in.shared.is_empty() {
                limits.push(format!("so does {}", names[1..].join(" and ")));
            }
            for (registry, file) in &drop_in.left_alone {
                limits.push(format!("{registry} keeps its own entry in {}", file.display()));
            }
            for (registry, file) in &drop_in.signed {
                limits.push(format!(
                    "{registry} is not shared, because the signatures that {} asks for would not be found at a mirror",
                    file.display()
                ));
            }
            let explained = drop_in.shared.len() + drop_in.left_alone.len() + drop_in.signed.len();
            if request.default_registry.is_some() && request.registries.len() > explained {
                limits.push("the mirror's default_registry keeps it from naming another".to_owned());
            }
            if has_proxy() && !drop_in.shared.is_empty() {
                limits.push("if it needs this shell's proxy, set that with `systemctl edit nydus-p2p` too".to_owned());
            }
            withheld = &request.registries - &drop_in.shared;
            (wanted, outcome.shared) = (drop_in.text, drop_in.shared);
        }
        let drop_in = Change::new(&path, current, wanted);
        outcome.is_due = drop_in.is_some();
        Ok((Self { drop_in, withheld }, (!names.is_empty()).then_some(outcome)))
    }

    pub(super) fn apply(&self, journal: &mut Journal) -> Result<()> {
        journal.apply(Reader::Hosts, self.drop_in.as_slice())?;
        if self.drop_in.is_some() && service::has_systemd() && service::is_active(CRIO_UNIT)? {
            say!("reloading CRI-O");
            systemctl(&["reload", CRIO_UNIT])?;
        }
        Ok(())
    }
}

/// podman takes its proxy from the shell that starts it, of which the mirror knows nothing.
fn has_proxy() -> bool {
    let is_set = |name: &&str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    ["HTTPS_PROXY", "https_proxy"].iter().any(is_set)
}
