//! The limits of the mirror's HTTP listeners.
//!
//! A request may need a second descriptor for its origin, and the cache and the cluster have shares too. So pods and
//! other machines get only about a sixth of the descriptors here.

use std::time::Duration;

use nydus_backend_core::settings::Settings;
use nydus_control::listener::{AllowedHosts, HttpServer, Share};

/// More than the limit of open requests, whose 503 sends a caller to the registry at once.
const NODE: Share = Share { one_in: 4, most: 4096 };
/// Fewer than that limit, which they share with the node's own pulls.
const OTHER_MACHINES: Share = Share { one_in: 16, most: 768 };
/// Fewer than the requests of `pod_listen`, because only connections are divided between addresses.
const PODS: Share = Share { one_in: 16, most: 1000 };
/// Longer than any wait for an origin, unless `timeouts.whole_blob` is raised.
const SILENCE: Duration = Duration::from_secs(600);

/// Returns the servers of `listen`, `health_listen`, `metrics_listen` and `pod_listen`.
pub(super) fn servers(settings: &Settings) -> [HttpServer; 4] {
    let hosts = AllowedHosts {
        key: "allowed_hosts",
        names: settings.allowed_hosts.clone(),
    };
    // The check of the caller and the read may each wait that long.
    let silence = SILENCE.max(2 * settings.timeouts.whole_blob);
    let server = |key, local, remote| HttpServer {
        key,
        local,
        remote,
        silence,
        hosts: hosts.clone(),
    };
    [
        server("listen", NODE, OTHER_MACHINES),
        server("health_listen", Share::MONITORING, Share::MONITORING),
        server("metrics_listen", Share::MONITORING, Share::MONITORING),
        server("pod_listen", PODS, PODS),
    ]
}
