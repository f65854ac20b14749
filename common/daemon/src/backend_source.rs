//! The snapshotter's answers to nydusd about an image's current pull credential and its alternative sources.
//!
//! The address is upstream's, `SOCKET/api/v1/daemons/ID/backend`. It returns the backend section of a configuration,
//! `{"type": .., "config": {"auth": .., "registry_token": ..}}`. A daemon serves many images, so the query carries the
//! image's mountpoint, which other snapshotters ignore.
//!
//! Shoal's snapshotter also serves `backend/alternatives`, a list of such sections without credentials. An entry has
//! `blobs` if it holds only those. If it has `repository`, `backend/credential?repository=..` returns its credential,
//! and the next one for `refused=true`. Its `equivalents` are layers that can replace lost blobs.
//!
//! `backend/candidates`, with or without `repository`, returns the `sections` whose credentials are worth trying on a
//! missing blob, and as `patience` the seconds for which better ones may yet come.
//!
//! `backend/blobs` lists the blobs of all its images, mounted or not.

use std::time::Duration;

use nydus_registry::route::{Alternative, Candidates, Equivalent};
use nydus_registry::{Backend, Credential, CredentialSource};
use serde::Deserialize;
use serde_json::Value;

/// The environment variable for `--backend-source`.
pub const BACKEND_SOURCE: &str = "NYDUSD_BACKEND_SOURCE";

/// An entry of the list of alternatives.
#[derive(Deserialize)]
struct AlternativeEntry {
    #[serde(flatten)]
    backend: Backend,
    blobs: Option<Vec<String>>,
    repository: Option<String>,
    #[serde(default)]
    equivalents: Vec<Equivalent>,
}

/// Parses the list of alternatives, which the snapshotter also uses for its own reads.
pub fn alternatives(
    list: Value,
    credentials_of: impl Fn(String) -> CredentialSource,
) -> Result<Vec<Alternative>, String> {
    let listed: Vec<AlternativeEntry> =
        serde_json::from_value(list).map_err(|error| format!("invalid list: {error}"))?;
    let alternatives = listed.into_iter().map(|entry| {
        let blobs = entry
            .blobs
            .map(|blobs| blobs.iter().map(|blob| blob.parse()).collect::<Result<_, _>>())
            .transpose();
        let blobs = blobs.map_err(|error| format!("invalid list: {error}"))?;
        let credentials = entry.repository.map(&credentials_of);
        Ok(Alternative::new(entry.backend, blobs, credentials).with_equivalents(entry.equivalents))
    });
    alternatives.collect()
}

/// Parses the credentials to try on a missing blob.
pub fn candidates(list: &Value) -> Result<Candidates, String> {
    let credentials = list["sections"]
        .as_array()
        .into_iter()
        .flatten()
        .map(credential)
        .collect::<Result<_, _>>()?;
    Ok(Candidates {
        credentials,
        patience: Duration::from_secs(list["patience"].as_u64().unwrap_or_default()),
    })
}

/// Extracts the credential from a backend section.
pub fn credential(section: &Value) -> Result<Credential, String> {
    let text = |key: &str| {
        section["config"][key]
            .as_str()
            .map(str::trim)
            .filter(|text| !text.is_empty())
    };
    match (text("auth"), text("registry_token")) {
        (Some(auth), _) => Credential::from_auth(auth).map_err(|error| error.to_string()),
        (None, Some(token)) => Ok(Credential::Bearer(token.to_owned())),
        (None, None) => Ok(Credential::Anonymous),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn credential_prefers_password_to_token() {
        let parse = |config: Value| credential(&json!({"type": "registry", "config": config}));
        let basic = Credential::Basic {
            user: "u".into(),
            password: "p".into(),
        };
        assert_eq!(parse(json!({"auth": "dTpw", "registry_token": "t"})), Ok(basic));
        assert_eq!(
            parse(json!({"auth": "", "registry_token": "t"})),
            Ok(Credential::Bearer("t".into()))
        );
        assert_eq!(parse(json!({"host": "h"})), Ok(Credential::Anonymous));
        let error = parse(json!({"auth": "c2VjcmV0"})).unwrap_err();
        assert!(!error.contains("c2VjcmV0"), "{error}");
    }
}
