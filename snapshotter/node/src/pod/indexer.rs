//! Hands the snapshotter what it needs of the cluster's indexer: its public key, and an account for its repository.
//!
//! Both come as volumes of the installer's pod, which may be empty at first. The snapshotter reads them at each pull.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use nydus_registry::Credential;
use nydus_registry::registry::Reference;
use serde_json::json;

use super::settings::Settings;
use super::{files, host};

const MOUNTED_KEY: &str = "/etc/shoal-indexer/index.pub";
const MOUNTED_ACCOUNT: &str = "/etc/shoal-indexer-account/config.json";

/// Renews both files on the node, or removes them if the chart has no indexer.
pub(super) async fn deliver(settings: &Settings) -> Result<()> {
    let repository = settings
        .snapshotter
        .as_ref()
        .and_then(|found| found.index_repository.as_deref());
    let key = crate::files::read(Path::new(MOUNTED_KEY))?;
    let account = repository
        .map(account)
        .transpose()
        .context("the Secret of the indexer")?;
    host::enter(move || {
        files::set(&host::state("index.pub"), key.as_deref())?;
        files::set(&host::state("index-auth.json"), account.as_deref())
    })
    .await?;

    // The volume is there if the chart names a Secret, and is empty if that does not exist.
    let mounted = Path::new(MOUNTED_ACCOUNT);
    ensure!(
        mounted.exists() || !mounted.parent().is_some_and(Path::exists),
        "the Secret of indexer.nodeSecret is missing or has no .dockerconfigjson"
    );
    Ok(())
}

/// Returns a configuration with only the entry for this repository. The Secret may have accounts for others.
fn account(repository: &str) -> Result<String> {
    let repository = Reference::of_repository(repository)?;
    let registry = repository.registry();
    let accounts = Credential::from_pull_secret(Path::new(MOUNTED_ACCOUNT), &repository.name())?;
    let entry = match accounts.into_iter().next().unwrap_or_default() {
        Credential::Anonymous => json!({}),
        Credential::Basic { user, password } => json!({"username": user, "password": password}),
        Credential::Identity(token) => json!({"identitytoken": token}),
        Credential::Bearer(token) => json!({"registrytoken": token}),
    };
    Ok(json!({"auths": {registry: entry}}).to_string())
}
