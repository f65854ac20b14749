//! Tells a credential that a program issues from one that is written in the file.

use nydus_host::input;

use super::{File, entry, path};

/// Returns the programs that the current user's file names for `registry`. Reading the credential reports an invalid
/// file.
pub fn programs(registry: &str) -> Vec<String> {
    let text = path().and_then(|path| input::read_named(&path, input::MAX_LIST).ok());
    let file = text.and_then(|text| File::parse(&text).ok()).unwrap_or_default();
    let own = entry(&file.cred_helpers, registry).map(|(_, helper)| helper);
    own.into_iter()
        .chain(&file.creds_store)
        .map(|helper| format!("docker-credential-{helper}"))
        .collect()
}
