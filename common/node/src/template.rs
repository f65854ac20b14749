//! Builds nydusd's configuration for one image from the operator's template.
//!
//! Only the fields that depend on the image, such as registry and repository, are filled in. All others reach nydusd
//! unchanged.

use std::io;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nydus_registry::hosts::host_of;
use nydus_registry::registry::Reference;
use nydus_registry::{BackendKind, Credential};
use nydusd_api::config::{ConfigError, Dialect, Template};
use serde_json::{Value, json};

use crate::auth::credentials::{self, ResolvedCredential};
use crate::auth::keychain::Keychain;
use crate::labels::{self, Labels, PullSecret};
use crate::layout;

/// Names the target registry in a request to a mirror.
pub const MIRROR_HEADER: &str = "X-Dragonfly-Registry";

/// The configuration of an image cannot be built.
#[derive(Debug, thiserror::Error)]
pub enum ConfigureError {
    /// The labels have no image reference.
    #[error(
        "cannot determine the image's registry (label {label} is missing), and containerd's content store lacks \
         its blobs: remove the image, then load an archive with all its blobs, pull it with nerdctl, or pull it \
         through CRI after `shoal-node install` has configured containerd",
        label = labels::IMAGE_REF
    )]
    NoReference,
    /// The image reference is invalid.
    #[error("invalid image reference {text:?}: {why}")]
    BadReference {
        /// The reference.
        text: String,
        /// The parser's error.
        why: String,
    },
    /// The filled-in template is invalid.
    #[error("invalid nydusd template: {0}")]
    Template(#[from] ConfigError),
    /// The labels are invalid.
    #[error(transparent)]
    Labels(#[from] labels::LabelError),
    /// The file cannot be written.
    #[error("writing {}: {source}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
}

/// nydusd's configuration for one image.
#[derive(Debug)]
pub struct ImageConfig {
    /// The JSON document.
    pub text: String,
    /// The image's reference, if known.
    pub image: Option<String>,
}

/// Fills in `template` for the bootstrap snapshot `image`.
///
/// If the pull has no credential, that of `earlier`, the file of a previous mount, is used: kubelet does not pull again
/// after a reboot, and the mount need not wait for a credential helper.
///
/// # Errors
/// If the image's registry is unknown, or the result is invalid.
pub fn fill(
    mut template: Template,
    image: u64,
    labels: &Labels,
    work_dir: &Path,
    skip_verify: bool,
    keychain: &Keychain,
    earlier: Option<&Path>,
) -> Result<ImageConfig, ConfigureError> {
    let layer = labels::parse(labels)?;
    template.set_id(&format!("/{image}"));
    template.set_work_dir(work_dir);
    // nydusd's default would fetch whole images; the tools that write templates rely on this override.
    template.default_prefetch_all(false);
    apply_complete_after(&mut template, image, labels);

    if template.backend_type() == Some(BackendKind::Registry) {
        let text = layer.image.clone().ok_or(ConfigureError::NoReference)?;
        let bad = |why: String| ConfigureError::BadReference {
            text: text.clone(),
            why,
        };
        let reference: Reference = text.parse().map_err(|error| bad(format!("{error}")))?;

        // `foreign` is the template's credential if that is for another registry. It must not return through `earlier`.
        let foreign = set_repository(&mut template, &reference, skip_verify);
        let earlier = earlier.and_then(|path| Template::load(path).ok());
        // An image that was mounted before does not belong to the pull that is running.
        let pulled = if earlier.is_some() {
            keychain.find(&reference)
        } else {
            keychain.find_for_pull(&reference)
        };
        let secret = layer.secret.clone().or(pulled);
        let earlier = earlier.filter(|before| foreign.as_ref() != Some(&credential_fields(before)));
        authenticate(&mut template, secret.as_ref(), &reference, keychain, earlier.as_ref());
    }

    template.resolve()?.config.ready_to_mount()?;
    Ok(ImageConfig {
        text: template.to_json(),
        image: layer.image,
    })
}

fn apply_complete_after(template: &mut Template, image: u64, labels: &Labels) {
    match labels::complete_after(labels) {
        None => {}
        Some(Ok(seconds)) => template.set_complete_after(seconds),
        Some(Err(value)) => {
            tracing::warn!(
                image,
                label = labels::COMPLETE_AFTER,
                value,
                "label ignored: give seconds, or `never`"
            );
        }
    }
}

/// Points the backend section at the repository of `image`. Removes and returns the template's credential if it is for
/// another registry.
pub fn set_repository(template: &mut Template, image: &Reference, skip_verify: bool) -> Option<[Option<String>; 2]> {
    let host = match image.registry() {
        "docker.io" => "index.docker.io",
        other => other,
    };
    let foreign = take_foreign_credential(template, host);
    template.set_backend("host", host);
    template.set_backend("repo", image.repository());
    if skip_verify {
        template.set_backend("skip_verify", true);
    }
    let registry = format!("{}://{host}", backend_text(template, "scheme").unwrap_or("https"));
    template.set_mirror_header(MIRROR_HEADER, &registry, false);
    foreign
}

/// Returns the template with its backend replaced by a `localfs` backend with this table.
pub fn with_local_backend(template: &Template, table: Value) -> Result<Template, ConfigureError> {
    let mut document = template.document().clone();
    match template.resolve()?.config.dialect {
        Dialect::V1 => document["device"]["backend"] = json!({"type": "localfs", "config": table}),
        Dialect::V2 => document["backend"] = json!({"type": "localfs", "localfs": table}),
    }
    Ok(Template::parse(&document.to_string())?)
}

/// Returns the template with a `registry` backend, whichever it has.
pub fn with_registry_backend(template: &Template) -> Result<Template, ConfigureError> {
    if template.backend_type().is_some_and(BackendKind::is_remote) {
        return Ok(template.clone().without_store());
    }
    let mut document = template.document().clone();
    match template.resolve()?.config.dialect {
        Dialect::V1 => document["device"]["backend"] = json!({"type": "registry", "config": {}}),
        Dialect::V2 => document["backend"] = json!({"type": "registry", "registry": {}}),
    }
    Ok(Template::parse(&document.to_string())?)
}

/// Removes the credential of the backend section.
pub fn remove_credential(template: &mut Template) {
    for key in &CREDENTIAL_KEYS {
        template.remove_backend(key);
    }
}

fn authenticate(
    template: &mut Template,
    secret: Option<&PullSecret>,
    image: &Reference,
    keychain: &Keychain,
    earlier: Option<&Template>,
) {
    if secret.is_none()
        && let Some(before) = earlier
        && credential_fields(before) != [None, None]
    {
        for (key, value) in CREDENTIAL_KEYS.into_iter().zip(credential_fields(before)) {
            match value {
                Some(value) => template.set_backend(key, value),
                None => template.remove_backend(key),
            }
        }
    } else if let Some(found) =
        credentials::find_for_mount(secret, image).or_else(|| keychain.provided_for_mount(image))
    {
        set_credential(template, &found);
    }
}

/// The keys of the backend section that hold a credential.
const CREDENTIAL_KEYS: [&str; 2] = ["auth", "registry_token"];

fn credential_fields(template: &Template) -> [Option<String>; 2] {
    CREDENTIAL_KEYS.map(|key| backend_text(template, key).map(str::to_owned))
}

/// Returns a text of the backend's table, unless it is empty.
pub fn backend_text<'t>(template: &'t Template, key: &str) -> Option<&'t str> {
    template.backend(key)?.as_str().filter(|text| !text.is_empty())
}

/// Removes and returns the template's credential if the template names another registry than `host`, which must not
/// receive it.
fn take_foreign_credential(template: &mut Template, host: &str) -> Option<[Option<String>; 2]> {
    let own = host_of(backend_text(template, "host")?);
    let foreign = credential_fields(template);
    if own == host_of(host) || foreign == [None, None] {
        return None;
    }
    remove_credential(template);
    Some(foreign)
}

/// Whether the template has a credential but no `host`. It is then sent to the registry of every image that has no
/// other.
pub fn has_unscoped_credential(template: &Template) -> bool {
    backend_text(template, "host").is_none() && credential_fields(template) != [None, None]
}

/// Writes a credential into the backend section.
pub fn set_credential(template: &mut Template, found: &ResolvedCredential) {
    match found {
        ResolvedCredential::Basic { user, password } => {
            template.remove_backend("registry_token");
            template.set_backend("auth", STANDARD.encode(format!("{user}:{password}")));
        }
        ResolvedCredential::Token(token) => {
            template.remove_backend("auth");
            template.set_backend("registry_token", token.as_str());
        }
    }
}

/// Reads the credential of the backend section.
pub fn credential(template: &Template) -> Option<ResolvedCredential> {
    let text = |key| backend_text(template, key);
    match (text("auth").map(Credential::from_auth), text("registry_token")) {
        (Some(Ok(Credential::Basic { user, password })), _) => Some(ResolvedCredential::Basic { user, password }),
        (_, token) => token.map(|token| ResolvedCredential::Token(token.to_owned())),
    }
}

/// Writes a configuration file that only its owner can read.
pub fn write(path: &Path, text: &str) -> Result<(), ConfigureError> {
    layout::replace_file(path, text).map_err(|source| ConfigureError::Io {
        path: path.to_path_buf(),
        source,
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    const GUIDE: &str = r#"{"device":{"backend":{"type":"registry","config":{"mirrors":[{"host":"http://127.0.0.1:4001","auth_through":false,"headers":{"X-Dragonfly-Registry":"https://index.docker.io"},"ping_url":"http://127.0.0.1:4003/healthy"},{"host":"http://other:1"}],"scheme":"https","skip_verify":true,"timeout":10,"connect_timeout":10,"retry_limit":2,"invented":{"x":[1]}}},"cache":{"type":"blobcache","config":{"work_dir":"/var/lib/nydus/cache/"}}},"mode":"direct","digest_validate":false,"iostats_files":false,"enable_xattr":true,"fs_prefetch":{"enable":true,"threads_count":10,"merging_size":131072,"bandwidth_rate":1048576}}"#;

    fn labels(image: &str, secret: Option<(&str, &str)>) -> Labels {
        let mut labels: Labels = [(labels::IMAGE_REF.to_owned(), image.to_owned())].into();
        if let Some((user, secret)) = secret {
            labels.insert(labels::PULL_USER.to_owned(), user.to_owned());
            labels.insert(labels::PULL_SECRET.to_owned(), secret.to_owned());
        }
        labels
    }

    fn filled(template: &str, labels: &Labels, earlier: Option<&Path>) -> Value {
        let template = Template::parse(template).expect("a template");
        let filled = fill(
            template,
            7,
            labels,
            Path::new("/cache"),
            false,
            &Keychain::default(),
            earlier,
        )
        .expect("filled");
        serde_json::from_str(&filled.text).expect("JSON")
    }

    #[test]
    fn fill_changes_only_image_fields() {
        let config = filled(GUIDE, &labels("reg.example:5000/a/b:1", Some(("me", "pw"))), None);
        let mut expected: Value = serde_json::from_str(GUIDE).expect("JSON");
        expected["device"]["id"] = json!("/7");
        expected["device"]["cache"]["config"]["work_dir"] = json!("/cache");
        expected["fs_prefetch"]["prefetch_all"] = json!(false);
        let backend = &mut expected["device"]["backend"]["config"];
        backend["host"] = json!("reg.example:5000");
        backend["repo"] = json!("a/b");
        backend["auth"] = json!("bWU6cHc=");
        for mirror in backend["mirrors"].as_array_mut().expect("a list") {
            mirror["headers"]["X-Dragonfly-Registry"] = json!("https://reg.example:5000");
        }
        assert_eq!(config, expected);
    }

    #[test]
    fn cache_limits_reach_both_dialects() {
        let keys = json!({"quota": "1GiB", "keep_free": "10%", "min_free": "5%"});
        let local = json!({"dir": "/blobs"});
        let limits = nydus_host::space::Limits::new(Some(1 << 30), "10%".parse().ok(), "5%".parse().ok()).ok();
        for document in [
            json!({"device": {"backend": {"type": "registry", "config": {}}, "cache": {"type": "blobcache", "config": keys}}}),
            json!({"version": 2, "rafs": {}, "backend": {"type": "registry", "registry": {}}, "cache": {"type": "filecache", "filecache": keys}}),
        ] {
            let template = Template::parse(&document.to_string()).expect("a template");
            assert_eq!(template.resolve().expect("valid").ignored, [""; 0]);
            for template in [with_local_backend(&template, local.clone()).expect("valid"), template] {
                let config = filled(&template.to_json(), &labels("reg.example/a:1", None), None).to_string();
                assert_eq!(
                    Template::parse(&config).expect("valid").extensions().cache_limits,
                    limits,
                    "{config}"
                );
            }
        }
    }

    #[test]
    fn docker_hub_uses_index_host() {
        let http = GUIDE.replace(r#""scheme":"https""#, r#""scheme":"http""#);
        let config = filled(&http, &labels("docker.io/library/busybox:1", Some(("", "token"))), None);
        let backend = &config["device"]["backend"]["config"];
        assert_eq!(
            (&backend["host"], &backend["repo"]),
            (&json!("index.docker.io"), &json!("library/busybox"))
        );
        assert_eq!(
            backend["mirrors"][0]["headers"]["X-Dragonfly-Registry"],
            "http://index.docker.io"
        );
        assert_eq!(
            (backend.get("auth"), &backend["registry_token"]),
            (None, &json!("token"))
        );
    }

    #[test]
    fn registry_backend_requires_reference() {
        let template = Template::parse(GUIDE).expect("a template");
        let error = fill(
            template,
            7,
            &Labels::new(),
            Path::new("/cache"),
            false,
            &Keychain::default(),
            None,
        )
        .expect_err("no registry is known");
        assert!(error.to_string().contains("shoal-node install"), "{error}");
        let local = r#"{"device":{"backend":{"type":"localfs","config":{"dir":"/blobs"}},"cache":{"type":"blobcache","config":{}}},"mode":"direct"}"#;
        assert_eq!(
            filled(local, &Labels::new(), None)["device"]["backend"]["config"],
            json!({"dir": "/blobs"})
        );
    }

    #[test]
    fn template_credential_stays_with_its_host() {
        let with = |more: &str| GUIDE.replace(r#""scheme":"https""#, &format!(r#""scheme":"https",{more}"#));
        let dir = tempfile::tempdir().expect("a directory");
        let earlier = dir.path().join("config.json");
        let auth = |template: &str, image: &str| {
            let config = filled(template, &labels(image, None), Some(&earlier));
            config["device"]["backend"]["config"].get("auth").cloned()
        };
        let own = with(r#""host":"h.invalid","auth":"dTpw""#);
        let all = with(r#""auth":"dTpw""#);
        assert_eq!(auth(&own, "h.invalid/a:1"), Some(json!("dTpw")));
        assert_eq!(auth(&own, "other.invalid/a:1"), None);
        assert_eq!(
            auth(&all, "other.invalid/a:1"),
            Some(json!("dTpw")),
            "it is the fallback for all registries"
        );
        assert!(has_unscoped_credential(&Template::parse(&all).expect("a template")));
        assert!(!has_unscoped_credential(&Template::parse(&own).expect("a template")));
        // An earlier release stored it for every image.
        write(&earlier, &with(r#""host":"other.invalid","auth":"dTpw""#)).expect("written");
        assert_eq!(auth(&own, "other.invalid/a:1"), None);
    }

    #[test]
    fn remount_reuses_earlier_credential() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("deep/config.json");
        let template = Template::parse(GUIDE).expect("a template");
        let pulled = labels("nowhere.invalid/a:1", Some(("me", "pw")));
        let first = fill(
            template,
            7,
            &pulled,
            Path::new("/cache"),
            false,
            &Keychain::default(),
            None,
        )
        .expect("filled");
        write(&path, &first.text).expect("written");
        assert_eq!(path.metadata().expect("there").permissions().mode() & 0o7777, 0o600);
        let again = filled(GUIDE, &labels("nowhere.invalid/a:1", None), Some(&path));
        assert_eq!(again["device"]["backend"]["config"]["auth"], "bWU6cHc=");
    }
}
