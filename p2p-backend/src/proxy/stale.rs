//! Decides whether a failure to resolve a tag may be answered with the tag's last known digest.

use std::time::Duration;

use nydus_registry::http::HttpError;

use super::containerd::Containerd;
use crate::origin::error::UpstreamError;
use crate::upstream::containerd_route::ContainerdRoute;

/// Before each further attempt. containerd makes up to six in all, without a pause.
pub(super) const PAUSES: [Duration; 5] = [millis(50), millis(100), millis(200), millis(400), millis(800)];
/// No attempt but the second begins later than this.
pub(super) const REPEAT_FOR: Duration = Duration::from_secs(3);
/// For a registry's answer to containerd, which waits 30 s for the mirror's.
pub(super) const PATIENCE: Duration = Duration::from_secs(27);

const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// Whether the caller would meet this error as an outage too.
pub(super) fn is_shared_outage(error: &UpstreamError, containerd: Option<Containerd>, route: &ContainerdRoute) -> bool {
    match (error, containerd) {
        (UpstreamError::Refused { .. }, _) => false,
        // The registry is there, and it is the mirror's settings that do not fit.
        (
            UpstreamError::Unreachable {
                source: HttpError::Untrusted { .. } | HttpError::Client(_),
                ..
            },
            _,
        ) => false,
        (UpstreamError::Unreachable { source, .. }, _) if source.is_refused_by_proxy() => false,
        (_, None) => true,
        (_, Some(_)) if route.differs => false,
        (UpstreamError::Unreachable { source, .. }, Some(_)) => !source.is_without_tls(),
        (UpstreamError::Busy { .. } | UpstreamError::Broken { .. } | UpstreamError::Silent { .. }, Some(_)) => true,
        (_, Some(_)) => false,
    }
}

/// Whether containerd is to try the registry itself first. Only that shows whether the missing route is the mirror's
/// alone.
pub(super) fn awaits_redirect(error: &UpstreamError, containerd: Option<Containerd>, route: &ContainerdRoute) -> bool {
    let is_first_visit = containerd.is_some_and(|containerd| !containerd.came_back);
    is_first_visit && route.comes_back && matches!(error, UpstreamError::Unreachable { .. })
}
