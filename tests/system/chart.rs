//! Lints and renders the Helm chart. `tests/k8s` runs it.

mod pods;

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use nydus_tests::needs::{program, skip_optional};
use nydus_tests::process::run;
use serde_json::Value;

const EVERYTHING: &str = "registries[0].name=registry.example:5000,cache.directory=/mnt,cache.nydusdQuota=1GiB,\
    snapshotter.watchSecrets=true,snapshotter.events=true,mirror.zoneLabel=zone,mirror.config.swarm.window=7,\
    handoff.secret=handoff,anyRegistry=true,podRegistries=true,startupTaint=a/b,metrics.podMonitor=true,metrics.prometheusRule=true,metrics.dashboard=true,\
    preheat.everyNode[0]=base:1,preheat.jobs[0].name=app:2,preheat.jobs[0].nodes=3,preheat.pullSecret=pull,\
    sources[0].name=hub,sources[0].kind=huggingface,sources[0].url=https://hub.example,sources[0].lend.secret=token";

fn has_helm() -> bool {
    let found = program("helm").is_some();
    if !found {
        skip_optional("Helm");
    }
    found
}

fn helm(command: &str, values: &str) -> Result<String> {
    let chart = Path::new(env!("CARGO_MANIFEST_DIR")).join("../config/kubernetes");
    let values = format!("--set=image=images.example/shoal:1,{values}");
    run(Command::new("helm")
        .env("KUBECONFIG", "/dev/null")
        .args(command.split(' '))
        .arg(chart)
        .arg(values))
}

/// Returns what Helm prints after an installation.
fn notes(values: &str) -> Result<String> {
    let printed = helm("install shoal --dry-run=client", values)?;
    Ok(printed.split_once("\nNOTES:").context("no notes")?.1.to_owned())
}

/// Returns a JSON file of a ConfigMap.
fn file(rendered: &str, name: &str) -> Result<Value> {
    let (_, rest) = rendered
        .split_once(&format!("  {name}: |\n"))
        .with_context(|| format!("no {name}"))?;
    Ok(serde_json::Deserializer::from_str(rest)
        .into_iter()
        .next()
        .context("an empty file")??)
}

#[test]
fn two_listeners_on_one_port_are_refused() -> Result<()> {
    if !has_helm() {
        return Ok(());
    }
    for values in ["mirror.firstPort=4010", "mirror.config.metrics_listen=0.0.0.0:4001"] {
        let error = helm("template", values)
            .err()
            .with_context(|| format!("{values} is accepted"))?;
        ensure!(format!("{error:#}").contains("both have the port"), "{error:#}");
    }
    helm("template", "mirror.config.metrics_listen=127.0.0.2:4001").map(drop)
}

#[test]
fn chart_lints_and_configures_the_mirror() -> Result<()> {
    if !has_helm() {
        return Ok(());
    }
    for values in ["", EVERYTHING, "snapshotter.enabled=false"] {
        helm("lint", values)?;
        let text = toml::to_string(&file(&helm("template", values)?, "mirror.json")?)?;
        let config = nydus_backend::mirror::Settings::parse(&text, Path::new("mirror.json"))?.checked()?;
        ensure!(
            text.contains("relay_challenges = true") == (values == EVERYTHING),
            "{text}"
        );
        ensure!(text.contains("pod_listen") == (values == EVERYTHING), "{text}");
        ensure!(
            config
                .registries
                .iter()
                .any(|registry| registry.name == "images.example"),
            "{text}"
        );
        ensure!(
            config.registries.iter().any(|registry| registry.name == "*") == (values == EVERYTHING),
            "{text}"
        );
        ensure!(
            (config.swarm.context("no swarm")?.decisions.window == 7) == (values == EVERYTHING),
            "{text}"
        );
    }
    Ok(())
}

#[test]
fn listed_registries_are_mirrored_unless_a_value_says_no() -> Result<()> {
    if has_helm() {
        for (values, listed, all) in [
            ("", true, false),
            ("anyRegistry=true", true, true),
            ("mirror.plainImages=false", false, false),
            ("mirror.plainImages=false,anyRegistry=true", false, false),
            ("containerd.configure=false", false, false),
        ] {
            let node = file(&helm("template", values)?, "node.json")?;
            // An empty URL leaves it to containerd how the registry is reached.
            ensure!((node["mirroredPulls"]["images.example"] == "") == listed, "{values}");
            ensure!(node["mirrorsAllPulls"] == all, "{values}");
        }
        let node = file(
            &helm(
                "template",
                "registries[0].name=r.example,registries[0].url=http://r.example",
            )?,
            "node.json",
        )?;
        ensure!(node["mirroredPulls"]["r.example"] == "http://r.example", "{node}");
    }
    Ok(())
}

#[test]
fn clients_get_the_first_source_of_their_kind_only_on_request() -> Result<()> {
    if !has_helm() {
        return Ok(());
    }
    let source = |index: u8| {
        format!("sources[{index}].name=s{index},sources[{index}].kind=pypi,sources[{index}].url=https://i.example,")
    };
    let sources = source(0) + &source(1);
    let default = helm("template", &sources)?;
    ensure!(file(&default, "node.json")?["clients"].is_null());
    ensure!(default.matches("pip.conf:").count() == 1, "{default}");

    let values = format!("{sources}mirror.firstPort=5001,clients.nodes=true,clients.namespaces={{a,default}}");
    let rendered = helm("template", &format!("{values},clients.uv=true"))?;
    let clients = &file(&rendered, "node.json")?["clients"];
    let index = "http://127.0.0.1:5001/pypi/s0/simple/";
    ensure!(*clients == serde_json::json!({"index": index, "uv": index}));
    let setting = "index-url = http://release-name-shoal-sources.default.svc/pypi/s0/simple/";
    ensure!(rendered.matches(setting).count() == 2, "{rendered}");
    ensure!(rendered.contains("\n  namespace: a\n") && !rendered.contains("HF_ENDPOINT"));

    let without_uv = helm("template", &values)?;
    ensure!(file(&without_uv, "node.json")?["clients"] == serde_json::json!({"index": index}));
    Ok(())
}

#[test]
fn default_cpu_request_stays_within_a_limit() -> Result<()> {
    if has_helm() {
        for (limit, request) in [("200m", "200m"), ("0.1", "0.1"), ("2", "250m")] {
            let rendered = helm("template", &format!("mirror.resources.limits.cpu={limit}"))?;
            let wanted = format!(r#""requests":{{"cpu":"{request}","memory":"128Mi"}}"#);
            ensure!(rendered.contains(&wanted), "{limit}: {rendered}");
        }
    }
    Ok(())
}

#[test]
fn mirror_lends_its_role_only_on_request() -> Result<()> {
    if has_helm() {
        let source =
            "sources[0].name=b,sources[0].kind=files,sources[0].url=https://b.example,sources[0].lend.role=true";
        ensure!(helm("template", source).is_err(), "it has no region");
        let rendered = helm(
            "template",
            &format!("{source},sources[0].lend.s3Region=r,mirror.serviceAccountAnnotations.a=ARN"),
        )?;
        let mirror = file(&rendered, "mirror.json")?;
        ensure!(
            mirror["source"][0]["lend"] == serde_json::json!({"pods": true, "role": true, "s3_region": "r"}),
            "{mirror}"
        );
        ensure!(
            rendered.matches("ARN").count() == 1 && !rendered.contains("shoal-accounts"),
            "{rendered}"
        );
    }
    Ok(())
}

#[test]
fn nodes_are_taken_over_only_on_request() -> Result<()> {
    if has_helm() {
        for (values, wanted) in [
            ("", false),
            ("containerd.takeOver=null", false),
            ("containerd.takeOver=true", true),
        ] {
            ensure!(
                file(&helm("template", values)?, "node.json")?["containerd"]["takeOver"] == wanted,
                "{values}"
            );
        }
    }
    Ok(())
}

#[test]
fn estargz_is_off_unless_a_value_has_it() -> Result<()> {
    if has_helm() {
        for (values, is_on) in [
            ("", false),
            ("lazyEstargz=null", false),
            ("lazyEstargz=true", true),
            ("snapshotter.config.experimental.enable_stargz=true", true),
        ] {
            let snapshotter = &file(&helm("template", values)?, "node.json")?["snapshotter"];
            ensure!(
                snapshotter["files"]["config.toml"]["experimental"]["enable_stargz"] == is_on,
                "{values}"
            );
        }
    }
    Ok(())
}

#[test]
fn stale_tags_need_a_value_that_is_no_earlier_default() -> Result<()> {
    // As `--reuse-values` makes them of a release of 0.1.4.
    const REUSED: &str = "defaultsVersion=null,mirror.staleTags=true";
    if has_helm() {
        for (values, is_on) in [
            ("", false),
            ("mirror.staleTags=null", false),
            ("mirror.staleTags=true", true),
            (REUSED, false),
            (&format!("{REUSED},mirror.config.stale_tags=true"), true),
        ] {
            let mirror = file(&helm("template", values)?, "mirror.json")?;
            ensure!(mirror["stale_tags"] == is_on, "{values}");
            let is_told = notes(values)?.contains("mirror.staleTags is off now");
            ensure!(is_told == (values == REUSED), "{values}");
        }
    }
    Ok(())
}

#[test]
fn public_indexes_and_reloads_need_their_values() -> Result<()> {
    if has_helm() {
        for (value, is_allowed) in [("", false), ("null", false), ("true", true)] {
            let mut values = "indexer.repository=r.example/indexes".to_owned();
            if !value.is_empty() {
                values += &format!(",indexer.allowPublic={value},allowSystemdReload={value}");
            }
            let rendered = helm("template", &values)?;
            ensure!(
                file(&rendered, "indexer.json")?["allowPublic"] == is_allowed,
                "{values}"
            );
            ensure!(
                file(&rendered, "node.json")?["allowsSystemdReload"] == is_allowed,
                "{values}"
            );
        }
    }
    Ok(())
}

#[test]
fn nodes_never_get_the_indexers_account() -> Result<()> {
    if !has_helm() {
        return Ok(());
    }
    let values = "indexer.repository=r.example/indexes,indexer.secret=pusher";
    let error = helm("template", values).err().context("no nodeSecret is accepted")?;
    ensure!(format!("{error:#}").contains("set indexer.nodeSecret"), "{error:#}");
    for (more, has_reader) in [("nodeSecret=reader", true), ("allowPublic=true", false)] {
        let nodes = helm(
            "template -s templates/installer.yaml",
            &format!("{values},indexer.{more}"),
        )?;
        ensure!(
            !nodes.contains("pusher") && nodes.contains("\"reader\"") == has_reader,
            "{nodes}"
        );
    }
    Ok(())
}

#[test]
fn default_values_grant_the_cluster_only_events() -> Result<()> {
    if !has_helm() {
        return Ok(());
    }
    let default = helm("template", "")?;
    let all = helm("template", EVERYTHING)?;
    for word in [
        "- watch",
        "PodMonitor",
        "ShoalReadsFail",
        "grafana_dashboard",
        "--nodes=3",
    ] {
        ensure!(all.contains(word) && !default.contains(word), "{word}");
    }
    let roles = Vec::from_iter(
        default
            .split("---")
            .filter(|object| object.contains("\nkind: ClusterRole\n")),
    );
    let rules = Vec::from_iter(
        roles
            .iter()
            .flat_map(|role| role.split("rules:").skip(1))
            .flat_map(str::split_whitespace),
    );
    ensure!(
        rules.join(" ") == r#"- apiGroups: - "" resources: - events verbs: - create"#,
        "{rules:?}"
    );
    let silent = helm("template", "snapshotter.events=false")?;
    ensure!(!silent.contains("ClusterRole") && !silent.contains("automountServiceAccountToken: true"));
    ensure!(file(&default, "node.json")?["snapshotter"]["kubelet"] == true);
    Ok(())
}

#[test]
fn every_pod_takes_labels_annotations_and_resources() -> Result<()> {
    if has_helm() {
        let limits = ["installer", "mirror", "hooks", "preheat"].map(|part| format!("{part}.resources.limits.cpu=77"));
        let rendered = helm(
            "template",
            &format!(
                "{EVERYTHING},podLabels.a=LABEL,podAnnotations.b=NOTE,{}",
                limits.join(",")
            ),
        )?;
        let count = |text: &str| rendered.matches(text).count();
        ensure!(
            [count("LABEL"), count("\"NOTE\"")] == [count("hostNetwork: true"); 2],
            "{rendered}"
        );
        ensure!(
            count(r#"{"limits":{"cpu":77},"requests":{"cpu""#) == count("imagePullPolicy:"),
            "{rendered}"
        );
    }
    Ok(())
}

#[test]
fn two_renderings_are_equal_and_hold_no_key() -> Result<()> {
    if has_helm() {
        for (values, makes_key) in [("", true), (EVERYTHING, true), ("mirror.existingSecret=key", false)] {
            let first = helm("template", values)?;
            ensure!(
                helm("template", values)? == first && !first.contains("cluster.key:"),
                "{values}"
            );
            ensure!(
                first.matches("kind: Secret").count() == usize::from(makes_key),
                "{values}"
            );
            for word in ["SHOAL_MAKE_KEY", "- secrets", "serviceAccountToken"] {
                ensure!(first.contains(word) == makes_key, "{values}: {word}");
            }
        }
    }
    Ok(())
}

#[test]
fn absent_state_renders_no_hook() -> Result<()> {
    if has_helm() {
        for (values, has_hook) in [("", true), ("state=absent", false)] {
            ensure!(helm("template", values)?.contains("pre-delete") == has_hook, "{values}");
        }
    }
    Ok(())
}

#[test]
fn any_release_name_gives_valid_services() -> Result<()> {
    if has_helm() {
        let chart = Path::new(env!("CARGO_MANIFEST_DIR")).join("../config/kubernetes");
        let rendered = run(Command::new("helm")
            .args(["template", "1st.lazy", "--set=image=shoal"])
            .arg(chart))?;
        ensure!(rendered.contains("name: shoal-1st-lazy-mirror\n"), "{rendered}");
    }
    Ok(())
}

#[test]
fn bad_values_are_refused_by_name() {
    if !has_helm() {
        return;
    }
    for (values, named) in [
        ("image=", "--set image="),
        ("clients.nodes=true", "sources"),
        ("cache.quota=1GiB", "quota"),
        ("preheat.jobs[0].name=a,preheat.jobs[0].nodes=some", "nodes"),
        ("cache.directory=relative", "directory"),
        ("registries[0].name=https://registry.example", "registries"),
    ] {
        let error = format!("{:#}", helm("template", values).unwrap_err());
        assert!(
            error
                .split_once("Error:")
                .is_some_and(|(_, reason)| reason.contains(named)),
            "{error}"
        );
    }
}

#[test]
#[ignore = "tool: promtool"]
fn alerts_fire_for_their_causes_only() -> Result<()> {
    let Some(promtool) = program("promtool") else {
        skip_optional("promtool");
        return Ok(());
    };
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("k8s/alerts.yaml");
    run(Command::new(promtool).args(["test", "rules"]).arg(tests)).map(drop)
}
