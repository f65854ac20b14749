//! Tells a credential that a program issues from one that is written in the file.

use super::{File, entry, paths};

/// Returns the programs that the current user's files name for `registry`. Reading the credential reports an invalid
/// file.
pub fn programs(registry: &str) -> Vec<String> {
    let mut programs = Vec::new();
    for path in paths() {
        let file = File::read(&path).unwrap_or_default();
        let own = entry(&file.cred_helpers, registry).map(|(_, helper)| helper);
        let helpers = own.into_iter().chain(&file.creds_store);
        programs.extend(helpers.map(|helper| format!("docker-credential-{helper}")));
    }
    programs
}
