//! Hands kubelet's credential providers to the snapshotter, which needs them when a password expires under a running
//! container.

use std::path::{Path, PathBuf};

use anyhow::Result;
use nydus_host::text;
use nydus_node::auth::providers::Providers;

use crate::containerd::kinds;
use crate::document::Document;
use crate::journal::History;
use crate::service::Service;

const ENABLE_KEY: [&str; 3] = ["remote", "auth", "enable_kubelet_credential_providers"];
const CONFIG_KEY: [&str; 3] = ["remote", "auth", "credential_provider_config"];
const PROGRAMS_KEY: [&str; 3] = ["remote", "auth", "credential_provider_bin_dir"];

/// The paths of kubelet's providers.
#[derive(Debug)]
pub(crate) struct ProviderPaths {
    config: PathBuf,
    programs: PathBuf,
}

impl ProviderPaths {
    /// Only reports a kubelet that cannot be inspected, because the node works without providers.
    pub(crate) fn find() -> Option<Self> {
        Service::find("kubelet")
            .and_then(|kubelet| Self::of(kubelet.as_ref()))
            .unwrap_or_else(|error| {
                say!(
                    "cannot look for kubelet's credential providers: {}",
                    text::report(&*error)
                );
                None
            })
    }

    pub(crate) fn of(kubelet: Option<&Service>) -> Result<Option<Self>> {
        let paths = match kubelet.filter(|kubelet| !kinds::of_unit(kubelet).facts().hides_kubelet) {
            // Any user can name a process kubelet, and providers run as root.
            Some(kubelet) if !kubelet.is_started_by_root()? => None,
            Some(kubelet) => {
                let flag = |name: &str| kubelet.path_flag(&[name, &name.replace('-', "_")]);
                flag("image-credential-provider-config").zip(flag("image-credential-provider-bin-dir"))
            }
            None => Some((
                Path::new(kinds::HIDDEN_PROVIDERS).join("config.yaml"),
                Path::new(kinds::HIDDEN_PROVIDERS).join("bin"),
            )),
        };
        // The command of a stopped unit may have variables in place of paths.
        let paths = paths.filter(|(config, programs)| config.exists() && programs.exists());
        Ok(paths.map(|(config, programs)| Self { config, programs }))
    }

    pub(crate) fn providers(&self) -> Providers {
        Providers::new(&self.config, &self.programs)
    }

    /// Sets them in the snapshotter's configuration, unless the operator has decided on providers there.
    pub(crate) fn add_to(&self, file: &mut Document, history: Option<&History>) -> Result<()> {
        let is_operators = match history.filter(|history| history.has_written(&file.text())) {
            Some(history) => is_decided(&Document::parse(history.original.as_deref().unwrap_or_default())?),
            None => is_decided(file),
        };
        if !is_operators {
            file.set(&ENABLE_KEY, true.into())?;
            file.set(&CONFIG_KEY, (&*self.config.to_string_lossy()).into())?;
            file.set(&PROGRAMS_KEY, (&*self.programs.to_string_lossy()).into())?;
        }
        Ok(())
    }
}

/// Whether the snapshotter's configuration turns providers on or off.
pub(crate) fn is_decided(file: &Document) -> bool {
    file.get(&ENABLE_KEY).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::Change;
    use crate::journal::Reader;
    use crate::records::Journal;

    #[test]
    fn flags_are_followed_unless_operator_has_decided() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("config.toml");
        let mut journal = Journal::open(dir.path())?;
        let mut install = |before: &str, programs: &str| {
            let args = [
                "--image_credential_provider_config=etc",
                "--image-credential-provider-bin-dir",
                programs,
            ];
            let args = args.map(String::from).into();
            let kubelet = Service {
                program: "kubelet".into(),
                args,
                pid: None,
                unit: None,
                directory: "/".into(),
            };
            let mut file = Document::parse(before)?;
            if let Some(paths) = ProviderPaths::of(Some(&kubelet))? {
                paths.add_to(&mut file, journal.history(Reader::Snapshotter, &path))?;
            }
            journal.apply(
                Reader::Snapshotter,
                Change::new(&path, Some(before.into()), Some(file.text())).as_slice(),
            )?;
            anyhow::Ok(file.text())
        };
        let first = install("version = 1\n", "/bin")?;
        assert!(
            first.contains("providers = true") && first.contains("config = \"/etc\""),
            "{first}"
        );
        assert_eq!(install(&first, "/bin")?, first);
        assert_eq!(install(&first, "${DIRECTORY}")?, first);
        assert_eq!(install(&first, "/usr")?, first.replace("/bin", "/usr"));
        for edited in [first.replace("true", "false"), first.replace("/etc", "/own")] {
            assert_eq!(install(&edited, "/usr")?, edited);
        }
        Ok(())
    }
}
