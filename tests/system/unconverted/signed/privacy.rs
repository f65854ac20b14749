//! An index repository that has anonymous readers gets nothing of a private image.

use std::process::Command;
use std::sync::{Arc, Mutex};

use axum::http::{Method, StatusCode};
use nydus_tests::process::bin;
use nydus_tests::registry::scripted::{Action, RequestInfo, ScriptedRegistry};

use super::*;

/// How a registry answers the reads of callers without a login: the status for each path that begins so below `/v2/`.
/// It refuses all others with 401.
pub(super) type Rules = &'static [(&'static str, u16)];

/// The site's registry, behind a login.
pub(super) struct Guarded {
    pub(super) host: String,
    /// A folder with a `config.json` that has the login.
    pub(super) account: std::path::PathBuf,
    rules: Arc<Mutex<Rules>>,
}

impl Guarded {
    pub(super) async fn start(site: &Site) -> Result<Self> {
        let rules = Arc::<Mutex<Rules>>::default();
        let current = rules.clone();
        let decide = move |request: &RequestInfo<'_>| {
            let path = request.uri.path().trim_start_matches("/v2/");
            let is_read = [Method::GET, Method::HEAD].contains(request.method);
            let rules = *current.lock().unwrap();
            let rule = rules.iter().find(|(prefix, _)| is_read && path.starts_with(prefix));
            let status = rule.map_or(401, |(_, status)| *status);
            let header = match status {
                _ if request.has_login => return Action::Forward,
                200 => return Action::Forward,
                401 => ("www-authenticate", "Basic realm=\"test\""),
                _ => ("retry-after", "0"),
            };
            Action::Refuse(
                StatusCode::from_u16(status).unwrap(),
                Some((header.0, header.1.to_owned())),
            )
        };
        let host = ScriptedRegistry::start(&site.registry.host, decide).await?.host;
        let account = site.scratch.dir("account")?;
        let config = json!({"auths": {&host: {"username": "user", "password": "password"}}});
        std::fs::write(account.join("config.json"), config.to_string())?;
        Ok(Self { host, account, rules })
    }

    pub(super) fn set(&self, rules: Rules) {
        *self.rules.lock().unwrap() = rules;
    }
}

/// Returns the number of blobs in a repository. The marker has two.
pub(super) fn blobs_in(site: &Site, repository: &str) -> usize {
    let links = storage(site, &format!("repositories/{repository}/_layers/sha256"));
    std::fs::read_dir(links).map_or(0, Iterator::count)
}

#[tokio::test(flavor = "multi_thread")]
async fn private_image_needs_proof_that_the_repository_is_private() -> Result<()> {
    const PUBLIC: Option<&str> = Some("anyone can read the index repository");
    const UNPROVED: Option<&str> = Some("it is not proved");

    let Some(site) = Site::new("privacy")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    site.push("app", &[noise("data", 1, MIB)?]).await?;
    let registry = Guarded::start(&site).await?;
    let here = &format!("{}/app:1", registry.host);
    let elsewhere = &format!("{}/app:1", site.link.host);

    let cases: [(_, _, Rules, &[&str], _); 12] = [
        ("to/private", here, &[], &[], None),
        ("to/public", here, &[("to/", 200)], &[], PUBLIC),
        ("to/blobs-only", here, &[("to/blobs-only/blobs/", 200)], &[], PUBLIC),
        ("to/names", here, &[("to/names/manifests/", 200)], &[], PUBLIC),
        ("to/allowed", here, &[("to/", 200)], &["--allow-public"], None),
        ("to/both", here, &[("", 200)], &[], None),
        ("to/layers", here, &[("app/blobs/", 401), ("", 200)], &[], PUBLIC),
        (
            "to/unsure",
            here,
            &[("app/manifests/sha", 503), ("to/", 200)],
            &[],
            PUBLIC,
        ),
        ("to/foreign", elsewhere, &[("", 200)], &[], PUBLIC),
        ("to/limited", here, &[("to/limited/blobs/sha", 429)], &[], UNPROVED),
        ("to/failing", here, &[("to/failing/blobs/sha", 500)], &[], UNPROVED),
        ("to/hidden", here, &[("to/hidden/blobs/sha", 404)], &[], None),
    ];
    for (repository, image, rules, flags, refusal) in cases {
        registry.set(rules);
        let mut command = Command::new(bin("nydusify")?);
        command.env("DOCKER_CONFIG", &registry.account);
        command.current_dir(site.scratch.path());
        command.args(["index", image, "--to", &format!("{}/{repository}", registry.host)]);
        let output = command.args(flags).arg("--key").arg(&key.private).output()?;

        let log = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success() == refusal.is_none(), "{repository}: {log}");
        ensure!(log.contains(refusal.unwrap_or("is indexed")), "{repository}: {log}");
        if refusal.is_some() {
            ensure!(client(&site)?.tags(repository).await? == ["shoal-marker"]);
            ensure!(blobs_in(&site, repository) == 2, "{repository}");
        }
    }
    Ok(())
}
