//! Keeps log filters working that name the modules of earlier releases.

/// Released paths below `nydus_backend`, and where their log lines come from in release 0.1.1.
const MOVED: &[(&str, &[&str])] = &[
    ("node", &["cluster"]),
    ("node::remembered", &["cluster::peer_cache"]),
    ("mirror::blob", &["cache::blob"]),
    ("mirror::ledger", &["cache::auth_file"]),
    ("mirror::quota", &["cache::store"]),
    ("mirror::listener", &["proxy::listener"]),
    ("mirror::server", &["proxy"]),
    ("mirror::fetch", &["transfer::registry_reads", "transfer::storing"]),
    ("mirror::reader", &["transfer::blob_reader"]),
    ("mirror::upstream", &["transfer::upstream"]),
    ("mirror::driver", &["transfer"]),
    ("mirror::driver::admitting", &["transfer::storing"]),
    ("mirror::driver::answering", &["transfer::uploads"]),
    ("mirror::driver::asking", &["transfer::peer_requests"]),
    ("mirror::driver::reading", &["transfer::registry_reads"]),
    ("mirror::driver::tombs", &["transfer::tombstones"]),
    ("mirror::driver::vouches", &["cache::attestations"]),
];

/// The same for release 0.1.1. It applies to the results of [`MOVED`] too.
const LAYERED: &[(&str, &str)] = &[
    ("collections::indexes", "plain::indexes"),
    ("collections::preheat", "preheat"),
    ("collections::registry", "models::registry"),
    ("collections::replicas", "puts::replicas"),
    ("collections::sums", "models"),
    ("collections::upkeep", "pins"),
    ("collections::upkeep", "collections::ledger"),
    ("collections::upkeep", "mirror::features"),
    ("sources::files::s3", "upstream::source::s3"),
    ("sources::relay", "sources::endpoint"),
    ("transfer::blob_reader", "transfer::range_reader"),
    ("transfer::documents", "peers"),
    ("transfer::storing", "transfer::verification"),
    ("transfer::upkeep", "mirror::upkeep"),
    ("transfer::upstream", "upstream"),
];

/// Extends a log filter that names modules of earlier releases to the modules that log those lines today.
///
/// The new directives come before those of `filter`, which therefore win. Doing it twice changes nothing.
pub(crate) fn with_moved_targets(filter: &str) -> String {
    let mut added = Vec::new();
    for directive in filter
        .split(',')
        .filter_map(|directive| directive.trim().strip_prefix("nydus_backend"))
    {
        let (path, rest) = directive.split_at(directive.find(['=', '[']).unwrap_or(directive.len()));
        let module = path.trim_start_matches("::");
        let mut targets = match module.split("::").next() {
            Some("" | "config" | "credentials" | "http" | "registry") => vec![format!("nydus_registry{path}")],
            _ if module == "mirror" => ["cache", "proxy", "transfer"]
                .map(|new| format!("nydus_backend::{new}"))
                .into(),
            _ => Vec::new(),
        };
        if let Some((below, new)) = MOVED
            .iter()
            .rev()
            .find_map(|(old, new)| Some((module.strip_prefix(old)?, new)))
        {
            targets.extend(new.iter().map(|new| format!("nydus_backend::{new}{below}")));
        }
        added.extend(targets.into_iter().map(|target| format!("{target}{rest},")));
    }

    // The paths above are those of release 0.1.1, and a second table maps them to today's.
    let layered = with_layered_targets(&(added.concat() + filter));
    added.extend(layered);
    added.retain(|directive| !filter.contains(directive));
    added.concat() + filter
}

/// Returns directives for the lines that have left a module which `filter` names.
fn with_layered_targets(filter: &str) -> Vec<String> {
    let directives = filter
        .split(',')
        .filter_map(|directive| directive.trim().strip_prefix("nydus_backend::"));
    let mut directives: Vec<_> = directives
        .map(|text| text.split_at(text.find(['=', '[']).unwrap_or(text.len())))
        .collect();
    // Of two directives for one target the later wins, and that must be the more specific one.
    directives.sort_by_key(|(module, _)| module.len());
    let mut added = Vec::new();
    for (module, rest) in directives {
        for (old, new) in LAYERED {
            if let Some(below) = module.strip_prefix(old) {
                added.push(format!("nydus_backend::{new}{below}{rest},"));
            } else if old.starts_with(module) && !new.starts_with(module) {
                added.push(format!("nydus_backend::{new}{rest},"));
            }
        }
    }
    added
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_targets_map_to_current_modules() {
        for (filter, added) in [
            ("info,nydus_backend::proxy=off", ""),
            ("info,nydus_backend=debug", "nydus_registry=debug,"),
            (
                "nydus_backend::registry::token=trace",
                "nydus_registry::registry::token=trace,",
            ),
            ("nydus_backend::node::gossip=off", "nydus_backend::cluster::gossip=off,"),
            (
                "nydus_backend::mirror::driver::asking=trace",
                "nydus_backend::transfer::peer_requests=trace,",
            ),
            (
                "nydus_backend::mirror",
                "nydus_backend::cache,nydus_backend::proxy,nydus_backend::transfer,\
                 nydus_backend::peers,nydus_backend::mirror::upkeep,nydus_backend::upstream,",
            ),
            (
                "nydus_backend::transfer::upstream::link=off",
                "nydus_backend::upstream::link=off,",
            ),
            (
                "nydus_backend::sources=debug",
                "nydus_backend::upstream::source::s3=debug,",
            ),
        ] {
            assert_eq!(
                with_moved_targets(&with_moved_targets(filter)),
                format!("{added}{filter}")
            );
        }
    }
}
