//! The cluster key of a chart that was rendered without sight of the cluster, and so has an empty Secret.

use anyhow::{Context, Result};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::api::{Patch, PatchParams};
use kube::{Api, Client, Resource as _};
use serde_json::json;

const FIELD: &str = "cluster.key";

/// Returns the key in the Secret `MIRRORS-key`, and fills that if it is empty. Of pods that try at once, the API server
/// lets one succeed.
pub(super) async fn obtain(client: Client, mirrors: &str) -> Result<Vec<u8>> {
    let secrets = Api::<Secret>::default_namespaced(client.clone());
    let name = format!("{mirrors}-key");
    loop {
        let secret = secrets
            .get(&name)
            .await
            .with_context(|| format!("reading Secret {name}"))?;
        let unchanged = json!({"resourceVersion": secret.metadata.resource_version});
        if let Some(key) = key_of(secret) {
            return Ok(key.0);
        }
        let key = inherit(&client, mirrors).await?.map_or_else(random, Ok)?;
        let patch = Patch::Merge(json!({"metadata": unchanged, "data": {FIELD: key}}));
        match secrets.patch(&name, &PatchParams::default(), &patch).await {
            Ok(_) => {
                say!("put the cluster key into Secret {name}");
                return Ok(key.0);
            }
            Err(kube::Error::Api(status)) if status.code == 409 => {}
            Err(error) => return Err(error).with_context(|| format!("putting the cluster key into Secret {name}")),
        }
    }
}

/// Returns the key of an earlier installation. No manifest has its Secret any more, so it is made to go with the
/// mirrors' ConfigMap.
async fn inherit(client: &Client, name: &str) -> Result<Option<ByteString>> {
    let secrets = Api::<Secret>::default_namespaced(client.clone());
    let earlier = secrets
        .get_opt(name)
        .await
        .with_context(|| format!("reading Secret {name}"))?;
    let Some(key) = earlier.and_then(key_of) else {
        return Ok(None);
    };
    let owner = Api::<ConfigMap>::default_namespaced(client.clone()).get(name).await;
    let owner = owner
        .with_context(|| format!("reading ConfigMap {name}"))?
        .owner_ref(&());
    let patch = Patch::Strategic(json!({"metadata": {"ownerReferences": owner.as_slice()}}));
    let owned = secrets.patch(name, &PatchParams::default(), &patch).await;
    owned.with_context(|| format!("setting the owner of Secret {name}"))?;
    Ok(Some(key))
}

fn key_of(secret: Secret) -> Option<ByteString> {
    secret.data?.remove(FIELD)
}

fn random() -> Result<ByteString> {
    let mut bytes = [0_u8; 32];
    getrandom::fill(&mut bytes).context("making a random key")?;
    Ok(ByteString(hex::encode(bytes).into_bytes()))
}
