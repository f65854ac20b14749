//! Images with inconsistent indexes, manifests and configs.

use nydus_test_support::registry::Repository;
use nydus_tests::image::rawtar::{file, tar};
use serde_json::{Value, json};

use super::{Case, Source, Verdict};
use crate::convert::edge_images::builder::Layer;

use Verdict::{Refused, Same, Tolerated};

const INDEX: &str = "application/vnd.oci.image.index.v1+json";
const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const CONFIG: &str = "application/vnd.oci.image.config.v1+json";
const LAYER: &str = "application/vnd.oci.image.layer.v1.tar+gzip";
const DOCKER_MANIFEST: &str = "application/vnd.docker.distribution.manifest.v2+json";
const DOCKER_LIST: &str = "application/vnd.docker.distribution.manifest.list.v2+json";

/// This machine's architecture, and a different one.
const HOST: &str = if cfg!(target_arch = "aarch64") {
    "arm64"
} else {
    "amd64"
};
const OTHER: &str = "s390x";

fn static_case(name: &'static str, verdict: Verdict, publish: fn(&Repository)) -> Case {
    Case {
        name,
        verdict,
        source: Source::Static(publish),
        arguments: &[],
    }
}

/// Adds the config and the only layer of an image; returns their descriptors.
fn parts(repo: &Repository, architecture: &str) -> (Value, Value) {
    let tar = tar(&[file("f", format!("{} for {architecture}", repo.name()))]);
    let layer = repo.blob(LAYER, &Layer::tar(&tar).into_stored());
    let diff_id = nydus_rafs::Algorithm::Sha256.digest(&tar);
    let config = json!({
        "architecture": architecture, "os": "linux", "config": {}, "author": repo.name(),
        "rootfs": {"type": "layers", "diff_ids": [format!("sha256:{diff_id}")]},
    });
    (repo.blob(CONFIG, config.to_string().as_bytes()), layer)
}

fn manifest(repo: &Repository, architecture: &str) -> Value {
    let (config, layer) = parts(repo, architecture);
    json!({"schemaVersion": 2, "mediaType": MANIFEST, "config": config, "layers": [layer]})
}

fn index(entries: &[Value]) -> Value {
    json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": entries})
}

/// Returns an index entry for the image of `architecture` that claims the platform `claimed`.
fn entry(repo: &Repository, architecture: &str, claimed: &str) -> Value {
    let mut entry = repo.document(MANIFEST, &manifest(repo, architecture));
    entry["platform"] = json!({"architecture": claimed, "os": "linux"});
    entry
}

/// Serves this platform's manifest after `change` has edited it.
fn changed(repo: &Repository, change: impl FnOnce(&mut Value)) {
    let mut manifest = manifest(repo, HOST);
    change(&mut manifest);
    repo.document_as("oci", MANIFEST, &manifest);
}

pub(crate) fn all() -> Vec<Case> {
    [indexes(), manifests()].concat()
}

fn indexes() -> Vec<Case> {
    vec![
        static_case("index", Same, |repo| {
            let entries = [entry(repo, OTHER, OTHER), entry(repo, HOST, HOST)];
            repo.document_as("oci", INDEX, &index(&entries));
        }),
        static_case("index within an index", Same, |repo| {
            let inner = repo.document(INDEX, &index(&[entry(repo, OTHER, OTHER), entry(repo, HOST, HOST)]));
            repo.document_as("oci", INDEX, &index(&[inner]));
        }),
        static_case("index without platforms", Tolerated, |repo| {
            let entries = [OTHER, HOST].map(|architecture| repo.document(MANIFEST, &manifest(repo, architecture)));
            repo.document_as("oci", INDEX, &index(&entries));
        }),
        static_case("index with an empty platform", Same, |repo| {
            let mut empty = entry(repo, HOST, HOST);
            empty["platform"] = json!({});
            repo.document_as("oci", INDEX, &index(&[empty, entry(repo, OTHER, HOST)]));
        }),
        static_case("index with a wrong platform", Same, |repo| {
            repo.document_as("oci", INDEX, &index(&[entry(repo, OTHER, HOST)]));
        }),
        static_case("index of other platforms", Refused("it has linux/s390x"), |repo| {
            repo.document_as("oci", INDEX, &index(&[entry(repo, HOST, OTHER)]));
        }),
        static_case("index of nothing", Refused("it has none"), |repo| {
            repo.document_as("oci", INDEX, &index(&[]));
        }),
        static_case("index with attestations", Same, |repo| {
            let mut attestation = repo.document(MANIFEST, &manifest(repo, "unknown"));
            attestation["platform"] = json!({"architecture": "unknown", "os": "unknown"});
            attestation["annotations"] = json!({"vnd.docker.reference.type": "attestation-manifest"});
            repo.document_as("oci", INDEX, &index(&[attestation, entry(repo, HOST, HOST)]));
        }),
        static_case("docker list of oci manifests", Same, |repo| {
            let list = json!({"schemaVersion": 2, "mediaType": DOCKER_LIST, "manifests": [entry(repo, HOST, HOST)]});
            repo.document_as("oci", DOCKER_LIST, &list);
        }),
        static_case("index that names a missing manifest", Refused("404"), |repo| {
            let mut lost = entry(repo, HOST, HOST);
            lost["digest"] = format!("sha256:{}", "0".repeat(64)).into();
            repo.document_as("oci", INDEX, &index(&[lost]));
        }),
        static_case(
            "index that names a manifest by another digest",
            Refused("digest"),
            |repo| {
                let mut named = entry(repo, HOST, HOST);
                let digest = format!("sha256:{}", "1".repeat(64));
                repo.document_as(&digest, MANIFEST, &manifest(repo, HOST));
                named["digest"] = digest.into();
                repo.document_as("oci", INDEX, &index(&[named]));
            },
        ),
        static_case("index that names itself", Refused("digest"), |repo| {
            let digest = format!("sha256:{}", "2".repeat(64));
            let own = json!({"mediaType": INDEX, "digest": digest, "size": 500});
            repo.document_as(&digest, INDEX, &index(std::slice::from_ref(&own)));
            repo.document_as("oci", INDEX, &index(&[own]));
        }),
        static_case("index declared as a manifest", Refused("index"), |repo| {
            let mut inner = repo.document(INDEX, &index(&[entry(repo, HOST, HOST)]));
            inner["mediaType"] = MANIFEST.into();
            inner["platform"] = json!({"architecture": HOST, "os": "linux"});
            repo.document_as("oci", INDEX, &index(&[inner]));
        }),
        static_case("index that is a manifest too", Refused("both"), |repo| {
            let mut both = index(&[entry(repo, HOST, HOST)]);
            let manifest = manifest(repo, HOST);
            (both["config"], both["layers"]) = (manifest["config"].clone(), manifest["layers"].clone());
            repo.document_as("oci", INDEX, &both);
        }),
    ]
}

fn manifests() -> Vec<Case> {
    vec![
        static_case("manifest that is valid", Same, |repo| changed(repo, |_| ())),
        static_case("manifest that is an index too", Refused("both"), |repo| {
            let entry = entry(repo, HOST, HOST);
            changed(repo, |manifest| manifest["manifests"] = json!([entry]));
        }),
        static_case("manifest served as docker", Same, |repo| {
            let manifest = manifest(repo, HOST);
            repo.document_as("oci", DOCKER_MANIFEST, &manifest);
        }),
        static_case("manifest without its own type", Same, |repo| {
            changed(repo, |manifest| {
                drop(manifest.as_object_mut().map(|manifest| manifest.remove("mediaType")));
            });
        }),
        static_case("manifest with unknown fields", Same, |repo| {
            changed(repo, |manifest| {
                manifest["more"] = json!({"a": [1]});
                manifest["annotations"] = Value::Null;
                manifest["config"]["annotations"] = json!({"empty": null});
            });
        }),
        static_case("manifest of schema 1", Refused("schema 1"), |repo| {
            let (_, layer) = parts(repo, HOST);
            let history = json!({"architecture": HOST, "os": "linux", "id": "0".repeat(64)}).to_string();
            let old = json!({
                "schemaVersion": 1, "name": "x", "tag": "oci", "architecture": HOST,
                "fsLayers": [{"blobSum": layer["digest"]}], "history": [{"v1Compatibility": history}],
            });
            repo.document_as("oci", "application/vnd.docker.distribution.manifest.v1+json", &old);
        }),
        static_case("manifest without config", Refused("config"), |repo| {
            changed(repo, |manifest| {
                drop(manifest.as_object_mut().map(|manifest| manifest.remove("config")));
            });
        }),
        static_case("manifest of an artifact", Refused("not a container image"), |repo| {
            let config = repo.blob("application/vnd.example.thing+json", b"{}");
            changed(repo, |manifest| {
                manifest["config"] = config;
                manifest["layers"][0]["mediaType"] = "application/vnd.example.thing".into();
            });
        }),
        static_case("config of another type", Same, |repo| {
            changed(repo, |manifest| {
                manifest["config"]["mediaType"] = "application/vnd.example+json".into();
            });
        }),
        static_case("config missing", Refused("configuration"), |repo| {
            changed(repo, |manifest| {
                manifest["config"]["digest"] = format!("sha256:{}", "3".repeat(64)).into();
            });
        }),
        static_case("config of another digest", Refused("digest"), |repo| {
            let (config, _) = parts(repo, HOST);
            changed(repo, |_| ());
            repo.blob_as(&config, b"{\"architecture\":\"none\"}");
        }),
        static_case("config of another size", Refused("configuration"), |repo| {
            changed(repo, |manifest| manifest["config"]["size"] = json!(3));
        }),
        static_case("config that is no json", Refused("configuration"), |repo| {
            let config = repo.blob(CONFIG, b"<html>");
            changed(repo, |manifest| manifest["config"] = config);
        }),
        static_case("layer missing", Refused("404"), |repo| {
            changed(repo, |manifest| {
                manifest["layers"][0]["digest"] = format!("sha256:{}", "4".repeat(64)).into();
            });
        }),
        static_case("layer of no size", Refused("manifest"), |repo| {
            changed(repo, |manifest| manifest["layers"][0]["size"] = json!(-1));
        }),
        static_case("layer with a digest of another kind", Refused("sha512"), |repo| {
            changed(repo, |manifest| {
                manifest["layers"][0]["digest"] = format!("sha512:{}", "5".repeat(128)).into();
            });
        }),
        static_case("layer with a digest that is none", Refused("digest"), |repo| {
            changed(repo, |manifest| {
                manifest["layers"][0]["digest"] = "sha256:../../x".into();
            });
        }),
        static_case("manifest that is a page", Refused("no manifest"), |repo| {
            repo.document_as("oci", "text/html", &json!("<html>"));
        }),
    ]
}
