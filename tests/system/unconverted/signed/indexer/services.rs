//! The indexer at registries with several accounts, a cloud's identity, and the refusals of real services.

use axum::http::StatusCode;
use base64::Engine as _;
use nydus_test_support::sources::answer::Answer;
use nydus_tests::registry::scripted::{Action, RequestInfo, ScriptedRegistry};

use super::*;

/// What is wrong with the index repository.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    None,
    /// ECR makes no repository on a push (aws-actions/amazon-ecr-login#166).
    Missing,
    /// Harbor's 403 for an account without the right.
    ReadOnly,
    /// Harbor refuses a blob that would pass its project's quota, and takes a smaller one (its test "Project Storage
    /// Quotas").
    Full,
    /// Harbor's 412 for a tag that a rule protects. The marker's exists by then.
    Immutable,
    /// ECR's 400 with `imageTagMutability`, while no tag is new.
    Frozen,
    /// Artifact Registry keeps a manifest that has a tag (`GOOGLE_MANIFEST_DANGLING_TAG`).
    KeepsTagged,
    /// GHCR answers each deletion with 405 (skopeo#1880).
    DeletesNothing,
    Down,
}

struct State {
    fault: Fault,
    /// Each user, whose password is its name, with the beginning of the repositories that it may use. The empty
    /// name stands for anyone.
    rights: Vec<(&'static str, &'static str)>,
    deleted_tags: usize,
}

impl State {
    fn decide(&mut self, request: &RequestInfo<'_>) -> Action {
        let path = request.uri.path().trim_start_matches("/v2/");
        let encoded = |user| base64::engine::general_purpose::STANDARD.encode(format!("{user}:{user}"));
        let has_right = |(user, prefix): &(&str, &str)| {
            (user.is_empty() || request.login == format!("Basic {}", encoded(user.to_string())))
                && path.starts_with(prefix)
        };
        if !self.rights.iter().any(has_right) {
            let challenge = ("www-authenticate", "Basic realm=\"test\"".to_owned());
            return Action::Refuse(StatusCode::UNAUTHORIZED, Some(challenge));
        }
        let is_tag = path.contains("/manifests/") && !path.contains("/manifests/sha256:");
        match (self.fault, request.method.as_str()) {
            (Fault::Down, _) if !path.starts_with("indexes/") => Action::Explain(503, "UNAVAILABLE", "down"),
            _ if !path.starts_with("indexes/") => Action::Forward,
            (Fault::Missing, _) => Action::Explain(404, "NAME_UNKNOWN", "The repository does not exist"),
            (Fault::ReadOnly, "POST" | "PUT") => Action::Explain(403, "DENIED", "requested access is denied"),
            (Fault::Full, "PUT" | "PATCH") if path.contains("/blobs/") && request.length > 100 => {
                Action::Explain(403, "DENIED", "will exceed the configured upper limit of 1.0 MiB")
            }
            (Fault::Immutable, "PUT") if path.ends_with("/shoal-marker") => {
                Action::Explain(412, "PRECONDITION", "configured as immutable")
            }
            (Fault::Frozen, "PUT") if is_tag => Action::Explain(400, "TAG_INVALID", "The image tag already exists"),
            (Fault::KeepsTagged, "DELETE") if is_tag => {
                self.deleted_tags += 1;
                Action::Refuse(StatusCode::ACCEPTED, None)
            }
            // An artifact has a tag of its own, and one of its layer.
            (Fault::KeepsTagged, "DELETE") if std::mem::take(&mut self.deleted_tags) < 2 => Action::Explain(
                400,
                "GOOGLE_MANIFEST_DANGLING_TAG",
                "Manifest is still referenced by tag",
            ),
            (Fault::DeletesNothing, "DELETE") => Action::Explain(405, "UNSUPPORTED", "The operation is unsupported."),
            _ => Action::Forward,
        }
    }
}

struct Cloud {
    node: Node,
    host: String,
    state: Arc<Mutex<State>>,
    api: Api,
    indexer: Indexer,
    _parser: Process,
    site: Site,
}

impl Cloud {
    /// The Secret has the account `writer` for the index repository, and `teams` for its other repositories.
    async fn start(purpose: &str, fault: Fault) -> Result<Option<Self>> {
        let Some(mut site) = Site::new(purpose)? else {
            return Ok(None);
        };
        let state = Arc::new(Mutex::new(State {
            fault,
            rights: vec![("writer", "indexes/"), ("teams", "teams/")],
            deleted_tags: 0,
        }));
        let shared = state.clone();
        let decide = move |request: &RequestInfo<'_>| shared.lock().unwrap().decide(request);
        let host = ScriptedRegistry::start(&site.registry.host, decide).await?.host;
        let indexer = Indexer(site.scratch.dir("indexer")?);
        let node = site.join(&indexer.setup(&site, &host))?;
        let api = Api::default();
        api.serve(&indexer.0).await?;
        indexer.configure(&node, &host, &json!({"minSize": "1"}))?;
        let _parser = indexer.start_parser()?;
        let cloud = Self {
            node,
            host,
            state,
            api,
            indexer,
            _parser,
            site,
        };
        cloud.set_accounts(&[("indexes", "writer"), ("teams", "teams")])?;
        Ok(Some(cloud))
    }

    fn set_accounts(&self, accounts: &[(&str, &str)]) -> Result<()> {
        let entry = |(path, user): &(&str, &str)| {
            (
                format!("{}/{path}", self.host),
                json!({"username": user, "password": user}),
            )
        };
        let config = json!({"auths": Value::from_iter(accounts.iter().map(entry))});
        Ok(nydus_host::private::write(
            &self.indexer.0.join("account.json"),
            config.to_string(),
        )?)
    }

    fn set(&self, fault: Fault) {
        self.state.lock().unwrap().fault = fault;
    }

    async fn push(&self, repository: &str) -> Result<String> {
        let seed = repository.bytes().map(u64::from).sum();
        self.site.push(repository, &[noise("data", seed, MIB)?]).await?;
        Ok(format!("{}/{repository}:1", self.host))
    }

    fn run(&self, images: &[&str]) {
        let status = json!({"containerStatuses": [{"imageID": "image@sha256:1"}]});
        self.api.set(PODS, json!([{"spec": spec(images), "status": status}]));
    }

    fn status(&self) -> Value {
        let answer = Answer::to(
            "GET",
            &format!("http://{}/status.json", self.node.mirror.metrics_listen),
            &[],
        );
        answer
            .ok()
            .and_then(|it| serde_json::from_str(&it.text()).ok())
            .unwrap_or_default()
    }

    fn shows(&self, problem: &str) -> bool {
        self.status()["problems"].to_string().contains(problem)
    }

    fn is_healthy(&self) -> bool {
        let status = self.status();
        status["problems"] == json!([]) && status["indexer"] == json!({})
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: the indexer tries a troubled repository twice a minute"]
async fn trouble_of_the_repository_is_reported_once_and_fails_no_image() -> Result<()> {
    let Some(cloud) = Cloud::start("indexer-trouble", Fault::Missing).await? else {
        return Ok(());
    };
    let mut signer = cloud.indexer.start_signer("signer")?;
    for (fault, name, problem) in [
        (Fault::Missing, "a", "does not exist; create it"),
        (Fault::Full, "b", "is full"),
        (Fault::ReadOnly, "c", "that may push"),
    ] {
        cloud.set(fault);
        let images = [
            cloud.push(&format!("teams/{name}")).await?,
            cloud.push(&format!("teams/{name}2")).await?,
        ];
        cloud.run(&[&images[0], &images[1]]);
        signer.wait_until(|| cloud.shows(problem))?;
        ensure!(!cloud.status()["problems"].to_string().contains(&cloud.host));
        if fault == Fault::Full {
            let is_told = || {
                cloud
                    .indexer
                    .request(&images[0], "3s")
                    .is_err_and(|error| error.to_string().contains(problem))
            };
            signer.wait_until(is_told)?;
        }
        cloud.set(Fault::None);
        signer.wait_until(|| images.iter().all(|image| cloud.indexer.says(image, "indexed")) && cloud.is_healthy())?;
        let log = signer.log();
        let warnings = log
            .lines()
            .filter(|line| line.contains("WARN") && line.contains(problem));
        ensure!(
            warnings.count() == 1 && !log.contains("cannot check or index"),
            "{fault:?}: {log}"
        );
    }

    drop(signer);
    cloud.set(Fault::Immutable);
    let image = cloud.push("teams/d").await?;
    cloud.run(&[&image]);
    let mut signer = cloud.indexer.start_signer("restarted")?;
    signer.wait_until(|| cloud.shows("immutable tags") && cloud.indexer.says(&image, "indexed"))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: the indexer surveys the cluster every ten seconds"]
async fn tags_that_become_immutable_are_noticed_at_the_next_profile() -> Result<()> {
    let Some(cloud) = Cloud::start("indexer-frozen", Fault::None).await? else {
        return Ok(());
    };
    cloud.state.lock().unwrap().rights.push(("", ""));
    let layers = [shell()?, noise("data", 1, 9 * MIB)?];
    cloud.site.push("teams/app", &layers).await?;
    let image = format!("{}/teams/app:1", cloud.host);
    cloud.run(&[&image]);
    cloud
        .indexer
        .configure(&cloud.node, &cloud.host, &json!({"allowPublic": true}))?;
    let mut signer = cloud.indexer.start_signer("signer")?;
    signer.wait_until(|| cloud.indexer.says(&image, "indexed") && cloud.is_healthy())?;

    cloud.set(Fault::Frozen);
    std::fs::write(
        cloud.indexer.0.join("index.pub"),
        cloud.api.public_key().context("no public key")?,
    )?;
    pull_lazily(&cloud.node, &image, &layers[1]).await?;
    output(&cloud.node, &image, "cat /data | wc -c")?;
    let ready = run(Command::new("date").args(["-u", "-d", "1 second", "+%FT%TZ"]))?;
    let condition = json!({"type": "Ready", "status": "True", "lastTransitionTime": ready.trim()});
    cloud.api.set(
        PODS,
        json!([{"spec": spec(&[&image]), "status": {"conditions": [condition]}}]),
    );
    signer.wait_until(|| cloud.shows("immutable tags"))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: the indexer surveys the cluster every ten seconds"]
async fn accounts_follow_paths_and_the_node_lends_its_identity() -> Result<()> {
    let Some(mut cloud) = Cloud::start("indexer-identity", Fault::None).await? else {
        return Ok(());
    };
    let auth = json!({"cacheKeyType": "Registry", "auth": {&cloud.host: {"username": "node", "password": "node"}}});
    cloud.node.add_provider(&json!({
        "name": "echo", "args": [auth.to_string()], "matchImages": [cloud.host], "defaultCacheDuration": "0s",
        "apiVersion": "credentialprovider.kubelet.k8s.io/v1",
    }))?;
    let grant = |user, prefix| cloud.state.lock().unwrap().rights.push((user, prefix));
    grant("node", "cloud/");
    grant("special", "projects/special");
    grant("new", "rotated/");
    let mut accounts = vec![
        ("indexes", "writer"),
        ("teams", "teams"),
        ("teams/stale", "revoked"),
        ("projects", "revoked"),
        ("projects/special", "special"),
        ("rotated", "revoked"),
    ];
    cloud.set_accounts(&accounts)?;
    let mut readable = Vec::new();
    for name in ["cloud/app", "teams/stale", "projects/special"] {
        readable.push(cloud.push(name).await?);
    }
    let rotated = cloud.push("rotated/app").await?;
    cloud.run(&[&readable[0], &readable[1], &readable[2], &rotated]);
    let mut signer = cloud.indexer.start_signer("signer")?;
    signer.wait_until(|| readable.iter().all(|image| cloud.indexer.says(image, "indexed")))?;
    signer.wait_until(|| cloud.shows("registries refuse 1 of"))?;
    accounts.push(("rotated/app", "new"));
    cloud.set_accounts(&accounts)?;
    signer.wait_until(|| cloud.indexer.says(&rotated, "indexed") && cloud.is_healthy())?;

    // No node has pulled, so nothing is saved.
    signer.wait_until(|| cloud.status()["traffic"]["indexer"].as_u64() > Some(4 * MIB))?;
    ensure!(cloud.status()["saved"] == 0, "{}", cloud.status());

    // The image is no more public than the repository is private.
    grant("node", "indexes/");
    let late = cloud.push("cloud/late").await?;
    cloud.run(&[&late]);
    signer.wait_until(|| cloud.indexer.says(&late, "any pod can read") && cloud.shows("not known to be private"))?;
    cloud.state.lock().unwrap().rights.pop();
    signer.wait_until(|| cloud.indexer.says(&late, "indexed") && cloud.is_healthy())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: the indexer surveys the cluster every ten seconds"]
async fn prune_follows_the_registry_and_keeps_what_it_cannot_resolve() -> Result<()> {
    let Some(cloud) = Cloud::start("indexer-prune", Fault::None).await? else {
        return Ok(());
    };
    let client = client(&cloud.site)?;
    let [kept, unused] = [cloud.push("teams/kept").await?, cloud.push("teams/unused").await?];
    cloud.run(&[&kept, &unused]);
    let mut signer = cloud.indexer.start_signer("signer")?;
    signer.wait_until(|| cloud.indexer.says(&kept, "indexed") && cloud.indexer.says(&unused, "indexed"))?;

    cloud.set(Fault::Down);
    let unresolved = kept.replace("kept:1", "kept:2");
    cloud.run(&[&unresolved]);
    signer.wait_until(|| cloud.indexer.says(&unresolved, "503"))?;
    let listed = cloud.indexer.prune(&["--grace=1s", "--dry-run"])?;
    ensure!(
        listed.contains("would delete 1 of 2") && listed.contains("teams/kept, whose"),
        "{listed}"
    );

    cloud.set(Fault::DeletesNothing);
    let refusal = format!("{:?}", cloud.indexer.prune(&["--grace=1s"]));
    ensure!(refusal.contains("this registry deletes nothing"), "{refusal}");
    cloud.set(Fault::KeepsTagged);
    ensure!(cloud.indexer.prune(&["--grace=1s"])?.contains("deleted 1 of 2"));
    ensure!(artifact_tags(&client).await? == 2);

    drop(signer);
    cloud.set(Fault::None);
    cloud.run(&[]);
    cloud
        .indexer
        .configure(&cloud.node, &cloud.host, &json!({"pruneAfter": "1s"}))?;
    let scheduled = cloud.indexer.start_signer("scheduled")?;
    wait::until("the schedule", || scheduled.log().contains("deleted 1 of 1"))
}
