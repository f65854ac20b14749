//! The indexer's requests to the Kubernetes API.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use k8s_openapi::jiff::Timestamp;
use kube::api::{ListParams, Patch, PatchParams};
use kube::core::Request;
use kube::{Api, Client, Config};
use nydus_registry::registry::Reference;
use nydus_registry::signed_index::{PublicKey, SigningKey};
use serde_json::{Value, json};

use super::Time;
use super::catalog::Demand;
use super::records::Records;

const PRIVATE_KEY: &str = "index.key";
const PUBLIC_KEY: &str = "index.pub";
const RECORDS: &str = "records.json.zst";
/// Objects of one answer, which bound the memory.
const PAGE: u32 = 200;
/// Characters of a name that is no image's.
const MAX_NAME: usize = 300;

const PODS: &str = "/api/v1/pods";
const DEPLOYMENTS: &str = "/apis/apps/v1/deployments";
const REPLICA_SETS: &str = "/apis/apps/v1/replicasets";
/// Each kind of workload, and where it has the spec of its pods.
const WORKLOADS: [(&str, &str); 7] = [
    (PODS, "/spec"),
    (DEPLOYMENTS, "/spec/template/spec"),
    ("/apis/apps/v1/statefulsets", "/spec/template/spec"),
    ("/apis/apps/v1/daemonsets", "/spec/template/spec"),
    (REPLICA_SETS, "/spec/template/spec"),
    ("/apis/batch/v1/jobs", "/spec/template/spec"),
    ("/apis/batch/v1/cronjobs", "/spec/jobTemplate/spec/template/spec"),
];

/// What the cluster uses.
#[derive(Debug, Default)]
pub(super) struct Survey {
    /// By the image's name.
    pub(super) images: BTreeMap<String, Demand>,
    /// The digests of the images that nodes have.
    pub(super) held: BTreeSet<String>,
    pub(super) platforms: BTreeSet<String>,
    /// The names that each container of a workload has, in its template and in what it has made from earlier ones.
    pub(super) versions: Versions,
    /// The newest revision of each controller: when it was made, and its images.
    newest: BTreeMap<String, (Time, Vec<String>)>,
}

/// By the workload's UID and the container's name.
pub(super) type Versions = BTreeMap<(String, String), BTreeSet<String>>;

impl Survey {
    fn add_workload(&mut self, object: &Value, (path, spec): (&str, &str)) {
        let metadata = &object["metadata"];
        let owner = items(&metadata["ownerReferences"]).first();
        let created = time(&metadata["creationTimestamp"]);
        // Controllers keep their earlier revisions without replicas: Knative as Deployments, and others as ReplicaSets.
        let of_knative = metadata["labels"].get("serving.knative.dev/configurationUID");
        let controller = match path {
            DEPLOYMENTS => of_knative,
            REPLICA_SETS => owner.map(|owner| &owner["uid"]),
            _ => None,
        };
        let is_idle_revision = controller.is_some() && object["spec"]["replicas"] == 0;
        let workload = controller.unwrap_or(&owner.unwrap_or(metadata)["uid"]).to_string();
        let Some(spec) = object.pointer(spec) else { return };
        let status = &object["status"];
        let statuses = [&status["containerStatuses"], &status["initContainerStatuses"]]
            .map(items)
            .concat();

        let containers = items(&spec["containers"]).iter().chain(items(&spec["initContainers"]));
        let containers = containers.map(|container| (&container["name"], &container["image"], false));
        let volumes = items(&spec["volumes"])
            .iter()
            .map(|volume| (&volume["name"], &volume["image"]["reference"], true));
        let mut names = Vec::new();
        for (user, image, is_volume) in containers.chain(volumes) {
            let Some(name) = image.as_str().map(canonical) else {
                continue;
            };
            names.push(name.clone());
            self.versions
                .entry((workload.clone(), user.to_string()))
                .or_default()
                .insert(name.clone());
            if is_idle_revision {
                continue;
            }
            let demand = self.images.entry(name).or_default();
            demand.pods += u32::from(path == PODS);
            demand.created = demand.created.max(created);
            demand.ready = demand.ready.max(ready_time(status));
            let own = statuses.iter().filter(|status| status["name"] == *user && !is_volume);
            demand
                .running
                .extend(own.filter_map(|status| digest_in(&status["imageID"])));
        }

        // A Deployment has the images of its current revision itself, which after a rollback is not the newest.
        if controller.is_some() && owner.is_none_or(|owner| owner["kind"] != "Deployment") {
            let newest = self.newest.entry(workload).or_default();
            if created >= newest.0 {
                *newest = (created, names);
            }
        }
    }

    /// Adds the images of the newest revisions, which may have been scaled to zero.
    fn add_newest(&mut self) {
        for (created, names) in std::mem::take(&mut self.newest).into_values() {
            for name in names {
                let demand = self.images.entry(name).or_default();
                demand.created = demand.created.max(created);
            }
        }
    }

    fn add_node(&mut self, node: &Value) {
        let status = &node["status"];
        let info = &status["nodeInfo"];
        if let Some(architecture) = info["architecture"]
            .as_str()
            .filter(|_| info["operatingSystem"] == "linux")
        {
            self.platforms.insert(format!("linux/{architecture}"));
        }
        let names = items(&status["images"]).iter().flat_map(|image| items(&image["names"]));
        self.held.extend(names.filter_map(digest_in));
    }
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

pub(super) fn canonical(name: &str) -> String {
    match name.parse::<Reference>() {
        Ok(image) => image.to_string(),
        Err(_) => name.chars().take(MAX_NAME).collect(),
    }
}

fn digest_in(name: &Value) -> Option<String> {
    Some(name.as_str()?.split_once('@')?.1.to_owned())
}

fn time(text: &Value) -> Time {
    let parsed = text.as_str().and_then(|text| text.parse::<Timestamp>().ok());
    parsed.map_or(0, |time| time.as_second().unsigned_abs())
}

/// Returns when a pod has become ready, or has succeeded, which a short one does between two surveys. Else 0.
fn ready_time(status: &Value) -> Time {
    let is_ready =
        |found: &&Value| found["type"] == "Ready" && (found["status"] == "True" || status["phase"] == "Succeeded");
    let condition = items(&status["conditions"]).iter().find(is_ready);
    condition.map_or(0, |condition| time(&condition["lastTransitionTime"]))
}

pub(super) struct Cluster {
    client: Client,
    name: String,
}

impl Cluster {
    /// `name` is the indexer's. Without a `namespace`, it is in that of this pod.
    pub(super) async fn connect(name: &str, namespace: Option<&str>) -> Result<Self> {
        let mut config = Config::infer()
            .await
            .context("reading the kubeconfig, or the pod's service account")?;
        config.default_namespace = namespace.map_or(config.default_namespace, str::to_owned);
        // HTTPS_PROXY is meant for registries.
        config.proxy_url = None;
        Ok(Self {
            client: Client::try_from(config)?,
            name: name.to_owned(),
        })
    }

    pub(super) async fn survey(&self) -> Result<Survey> {
        let mut survey = Survey::default();
        for (path, spec) in WORKLOADS {
            self.visit(path, |object| survey.add_workload(object, (path, spec)))
                .await?;
        }
        survey.add_newest();
        self.visit("/api/v1/nodes", |node| survey.add_node(node)).await?;
        Ok(survey)
    }

    async fn visit(&self, path: &str, mut visit: impl FnMut(&Value)) -> Result<()> {
        let mut parameters = ListParams::default().limit(PAGE);
        loop {
            let page = self
                .client
                .request::<Value>(Request::new(path).list(&parameters)?)
                .await;
            let page = page.with_context(|| format!("listing {path}"))?;
            items(&page["items"]).iter().for_each(&mut visit);
            match page["metadata"]["continue"].as_str() {
                None | Some("") => return Ok(()),
                Some(next) => parameters = parameters.continue_token(next),
            }
        }
    }

    /// Returns the key of the indexer's Secret, and makes one if that is empty. No manifest of the chart has the field,
    /// so no upgrade removes it.
    pub(super) async fn key(&self) -> Result<SigningKey> {
        let secrets = Api::<Secret>::default_namespaced(self.client.clone());
        let name = format!("{}-key", self.name);
        let secret = secrets
            .get(&name)
            .await
            .with_context(|| format!("reading Secret {name}"))?;
        let pem = match secret.data.and_then(|mut data| data.remove(PRIVATE_KEY)) {
            Some(pem) => pem,
            None => {
                let mut seed = [0; 32];
                getrandom::fill(&mut seed).context("making a key")?;
                let pem = ByteString(SigningKey::pem_of_seed(&seed).into_bytes());
                let unchanged = json!({"resourceVersion": secret.metadata.resource_version});
                let patch = Patch::Merge(json!({"metadata": unchanged, "data": {PRIVATE_KEY: pem}}));
                let patched = secrets.patch(&name, &PatchParams::default(), &patch).await;
                patched.with_context(|| format!("putting a key into Secret {name}"))?;
                tracing::info!(secret = name, "made the signing key");
                pem
            }
        };
        SigningKey::from_pem(&pem.0)
            .with_context(|| format!("{PRIVATE_KEY} of Secret {name} is no private Ed25519 key in PEM"))
    }

    /// Puts the public key where the nodes' installers read it, unless it is there.
    pub(super) async fn publish(&self, key: PublicKey) -> Result<()> {
        let published = self.config_map("public").await?.data.unwrap_or_default();
        if published.get(PUBLIC_KEY) == Some(&key.to_pem()) {
            return Ok(());
        }
        self.patch("public", json!({"data": {PUBLIC_KEY: key.to_pem()}})).await
    }

    pub(super) async fn load(&self, now: Time) -> Result<Records> {
        let mut saved = self.config_map("records").await?.binary_data.unwrap_or_default();
        let decoded = saved.remove(RECORDS).map(|bytes| Records::decode(&bytes.0)).transpose();
        let records = decoded.unwrap_or_else(|error| {
            tracing::warn!("the records are damaged, so all indexes count as used now: {error:#}");
            None
        });
        Ok(records.unwrap_or_else(|| Records::new(now)))
    }

    pub(super) async fn save(&self, records: &Records) -> Result<()> {
        let bytes = ByteString(records.encode()?);
        self.patch("records", json!({"binaryData": {RECORDS: bytes}})).await
    }

    pub(super) async fn config_map(&self, ending: &str) -> Result<ConfigMap> {
        let name = format!("{}-{ending}", self.name);
        let found = Api::default_namespaced(self.client.clone()).get(&name).await;
        found.with_context(|| format!("reading ConfigMap {name}"))
    }

    pub(super) async fn patch(&self, ending: &str, patch: Value) -> Result<()> {
        let name = format!("{}-{ending}", self.name);
        let maps = Api::<ConfigMap>::default_namespaced(self.client.clone());
        let patched = maps.patch(&name, &PatchParams::default(), &Patch::Merge(patch)).await;
        patched.map(drop).with_context(|| format!("writing ConfigMap {name}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_count_and_of_any_controller_only_the_newest_idle_revision() {
        let mut survey = Survey::default();
        for (image, kind, owner, minute, replicas) in [
            ("argo-old", 4, "a", 1, 0),
            ("argo-new", 4, "a", 3, 0),
            ("argo-stable", 4, "a", 2, 1),
            ("knative-new", 1, "k2", 2, 0),
            ("knative-old", 1, "k1", 1, 0),
            ("part-one", 1, "operator", 1, 0),
            ("part-two", 1, "operator", 2, 0),
        ] {
            let mut metadata = json!({
                "ownerReferences": [{"kind": "Other", "uid": owner}],
                "creationTimestamp": format!("2030-01-01T00:0{minute}:00Z"),
            });
            if owner.starts_with('k') {
                metadata["labels"] = json!({"serving.knative.dev/configurationUID": "k"});
            }
            let spec = json!({"volumes": [{"emptyDir": {}}, {"image": {"reference": format!("r.example/{image}")}}]});
            let object = json!({"metadata": metadata, "spec": {"replicas": replicas, "template": {"spec": spec}}});
            survey.add_workload(&object, WORKLOADS[kind]);
        }
        survey.add_newest();
        let expected = ["argo-new", "argo-stable", "knative-new", "part-one", "part-two"];
        assert_eq!(
            Vec::from_iter(survey.images.into_keys()),
            expected.map(|it| format!("r.example/{it}:latest"))
        );
    }

    #[test]
    fn workloads_without_pods_count_and_earlier_revisions_do_not() {
        let spec = |image: &str| json!({"containers": [{"name": "a", "image": image}]});
        let mut survey = Survey::default();
        for (image, owners) in [("idle", json!(null)), ("earlier", json!([{"kind": "Deployment"}]))] {
            let object = json!({"metadata": {"ownerReferences": owners}, "spec": {"replicas": 0, "template": {"spec": spec(image)}}});
            survey.add_workload(&object, WORKLOADS[4]);
        }
        let status = json!({
            "conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": "1970-01-01T00:01:00Z"}],
            "containerStatuses": [{"name": "a", "imageID": "docker.io/library/idle@sha256:1"}, {"name": "b", "imageID": "b@sha256:2"}],
        });
        survey.add_workload(
            &json!({"spec": spec("library/idle:latest"), "status": status}),
            WORKLOADS[0],
        );
        let expected = Demand {
            pods: 1,
            created: 0,
            ready: 60,
            running: ["sha256:1".into()].into(),
        };
        assert_eq!(
            survey.images,
            [("docker.io/library/idle:latest".into(), expected)].into()
        );
    }
}
