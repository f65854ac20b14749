//! The CAs and client certificates for a registry: those of `--cert-dir`, or else Docker's.

use std::path::Path;
use std::sync::OnceLock;

use anyhow::{Context as _, Result, ensure};
use nydus_registry::http::{CertificateFile, Certificates};

const DOCKER_DIRECTORY: &str = "/etc/docker/certs.d";

static GIVEN: OnceLock<Certificates> = OnceLock::new();

/// Reads the folder of `--cert-dir`.
pub(crate) fn set_folder(folder: &Path) -> Result<()> {
    let found = read(folder).context("--cert-dir")?;
    ensure!(
        found != Certificates::default(),
        "--cert-dir {} has no file named *.crt or *.cert",
        folder.display()
    );
    GIVEN.get_or_init(|| found);
    Ok(())
}

pub(crate) fn of(registry: &str) -> Certificates {
    let folder = Path::new(DOCKER_DIRECTORY).join(registry);
    match GIVEN.get() {
        Some(given) => given.clone(),
        // The folder is often root's alone, and the registry may not need it.
        None if folder.is_dir() => read(&folder).unwrap_or_else(|error| {
            tracing::warn!("{error:#}; name another folder with --cert-dir if {registry} needs certificates");
            Certificates::default()
        }),
        None => Certificates::default(),
    }
}

fn read(folder: &Path) -> Result<Certificates> {
    let mut certificates = Certificates::default();
    for file in CertificateFile::list(folder).with_context(|| format!("listing {}", folder.display()))? {
        certificates.add(&file)?;
    }
    Ok(certificates)
}
