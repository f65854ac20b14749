//! Tells a real uninstall from a hook that was applied with the rest of a rendered chart, or that an earlier release
//! has left.
//!
//! Helm's record of the release would say it too, but that holds the cluster key.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ManagedFieldsEntry, ObjectMeta};

/// Helm's library adds this annotation to what it installs.
const RELEASE_FIELD: &str = "f:meta.helm.sh/release-name";
const HOOK_FIELD: &str = "f:helm.sh/hook";
/// It creates such a hook only when its application is deleted. Its syncs have the first name. For a delete hook it
/// names no manager, so the API server records its program's name.
const ARGO_CD: [&str; 2] = ["argocd-controller", "argocd-application-controller"];

/// Returns why the `job` must leave the `installers` alone, if it must.
pub(super) fn objection(job: &ObjectMeta, installers: &ObjectMeta) -> Option<String> {
    if job.creation_timestamp < installers.creation_timestamp {
        return Some("this Job is older than the release".to_owned());
    }
    let runs_hooks = |name: &&str| {
        name.to_lowercase().contains("helm")
            || ARGO_CD.contains(name)
            || writers(installers, RELEASE_FIELD).contains(name)
    };
    let creators = writers(job, HOOK_FIELD);
    (!creators.iter().any(runs_hooks))
        .then(|| format!("this Job was created by {creators:?}, and not as a hook of Helm"))
}

/// Returns the programs that have set an annotation, as the API server has recorded them.
fn writers<'a>(object: &'a ObjectMeta, field: &str) -> Vec<&'a str> {
    let has_set = |entry: &&ManagedFieldsEntry| {
        entry
            .fields_v1
            .as_ref()
            .is_some_and(|fields| fields.0["f:metadata"]["f:annotations"].get(field).is_some())
    };
    object
        .managed_fields
        .iter()
        .flatten()
        .filter(has_set)
        .filter_map(|entry| entry.manager.as_deref())
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn object(manager: &str, field: &str, day: u32) -> ObjectMeta {
        let entry = json!({"manager": manager, "fieldsV1": {"f:metadata": {"f:annotations": {field: {}}}}});
        let created = format!("2026-01-0{day}T00:00:00Z");
        serde_json::from_value(json!({"creationTimestamp": created, "managedFields": [entry]})).unwrap()
    }

    #[test]
    fn only_a_later_hook_uninstalls() {
        for (installer, field, creator, day, uninstalls) in [
            ("helm", RELEASE_FIELD, "helm", 2, true),
            ("helm", RELEASE_FIELD, "helm-controller", 3, true),
            ("fleetagent", RELEASE_FIELD, "fleetagent", 3, true),
            ("argocd-controller", "f:other", "argocd-controller", 3, true),
            ("argocd-controller", "f:other", "argocd-application-controller", 3, true),
            (
                "argocd-controller",
                "f:other",
                "argocd-application-controller",
                1,
                false,
            ),
            ("helm", RELEASE_FIELD, "helm", 1, false),
            ("helm", RELEASE_FIELD, "kubectl-client-side-apply", 3, false),
            ("kustomize-controller", "f:other", "kustomize-controller", 3, false),
        ] {
            let found = objection(&object(creator, HOOK_FIELD, day), &object(installer, field, 2));
            assert_eq!(found.is_none(), uninstalls, "{installer}, {creator}, {day}");
        }
    }
}
