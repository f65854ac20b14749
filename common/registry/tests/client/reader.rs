//! Helpers for reading one small blob through a route.

use std::time::Duration;

use nydus_rafs::BlobId;
use nydus_registry::{Backend, Route, RouteOptions, SourceError, Urgency};
use serde_json::{Value, json};

use crate::server::{Reply, Seen, long_timeouts, sample};

pub(crate) fn blob() -> BlobId {
    "b10b".parse().unwrap()
}

pub(crate) fn options() -> RouteOptions {
    RouteOptions {
        deadline: Duration::from_secs(20),
        mirror_limits: long_timeouts(),
        registry_limits: long_timeouts(),
        ..RouteOptions::default()
    }
}

pub(crate) fn with_deadline(millis: u64) -> RouteOptions {
    RouteOptions {
        deadline: Duration::from_millis(millis),
        ..options()
    }
}

pub(crate) fn route(origin: &str, mirrors: Value, options: RouteOptions) -> Route {
    let table = json!({"scheme": "http", "host": origin, "repo": "a/b", "mirrors": mirrors});
    Route::open(&Backend::from_parts("registry", table).unwrap(), options).unwrap()
}

pub(crate) fn good(seen: &Seen) -> Reply {
    Reply::ranged(seen, &sample(1000))
}

pub(crate) async fn read(route: &Route) -> Result<bytes::Bytes, SourceError> {
    route.read(&blob(), 10..20, Urgency::Demand).await
}

pub(crate) fn expected() -> bytes::Bytes {
    sample(1000).slice(10..20)
}
