//! Says which registries containerd pulls from past the mirror. That is a choice of the operator, and so no problem.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use axum::http::Method;
use nydus_control::client::Client;
use nydus_control::socket::unshared::{Unshared, has_chart};
use nydus_host::text;
use nydus_node::registries;
use nydus_registry::registry::Reference;

use crate::containerd::Containerd;
use crate::node::Node;

const TIMEOUT: Duration = Duration::from_secs(5);

/// Tells the mirror containerd's pulls up to now. A snapshotter that containerd does not use reports none.
pub(super) async fn report_pulls(node: &Node, data_dir: &Path) {
    let report = async { registries::report(&Containerd::find(node).await?.socket, data_dir).await };
    if let Err(error) = report.await {
        say!(
            "note     sharing      the latest pulls were not compared: {}",
            text::report(&*error)
        );
    }
}

/// Prints what the mirror in `data_dir` finds for the registries of the node's images, and for that of `image`.
pub(crate) async fn print(data_dir: &Path, image: Option<&str>) {
    // The check of the image reports a name that is invalid.
    let image = image.and_then(|name| name.parse::<Reference>().ok());
    let registry = image.as_ref().map(Reference::registry);
    let unshared = match ask(data_dir, registry).await {
        Ok(unshared) => unshared,
        Err(error) => return say!("note     sharing      not checked: {}", text::report(&*error)),
    };
    let reasons = unshared.explain(has_chart());
    if reasons.is_empty() {
        let also = registry
            .map(|registry| format!(", and for {registry}"))
            .unwrap_or_default();
        say!("ok       sharing      containerd uses the mirror for the registries of its images{also}");
    }
    for (what, fix) in reasons {
        say!(
            "note     sharing      {}\n{:<21} fix: {fix}",
            text::printable(&what),
            ""
        );
    }
}

async fn ask(data_dir: &Path, registry: Option<&str>) -> Result<Unshared> {
    let body = serde_json::to_vec(registry.as_slice())?;
    let mirror = Client::mirror(data_dir).with_timeout(TIMEOUT);
    Ok(serde_json::from_slice(
        &mirror.call(Method::POST, "/status/unshared", body.into()).await?.1,
    )?)
}
