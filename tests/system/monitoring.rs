//! The dashboard and the alert rules, against the metrics of real nodes.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use anyhow::{Context as _, Result, ensure};
use nydus_control::client::Client;
use nydus_control::socket::unshared::Pull;
use nydus_test_support::metrics::Metrics;
use nydus_test_support::sources::answer::Answer;
use nydus_test_support::wait;
use nydus_tests::cluster::noise;
use nydus_tests::image::{self, smoke};
use nydus_tests::needs::{CONTAINERD, Need, met, program, skip_optional};
use nydus_tests::node::{Node, Setup, SwarmSettings};
use nydus_tests::process::{Process, bin, free_port, nydusify, run};
use nydus_tests::registry::Registry;
use nydus_tests::scratch::Scratch;
use serde_json::{Value, json};

use crate::cluster::common_mirror::Clusters;
use crate::package::page::Page;
use crate::runtime::doctor::doctor;

fn chart_file(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../config/kubernetes")
        .join(name)
}

/// Returns the title and the query of each of the dashboard's graphs.
fn queries() -> Result<Vec<(String, String)>> {
    let dashboard: Value = serde_json::from_slice(&std::fs::read(chart_file("dashboard.json"))?)?;
    let mut all = Vec::new();
    for panel in dashboard["panels"].as_array().context("no panels")? {
        for target in panel["targets"].as_array().context("no targets")? {
            all.push((
                panel["title"].to_string(),
                target["expr"].as_str().context("no query")?.to_owned(),
            ));
        }
    }
    Ok(all)
}

fn get(address: &str, path: &str) -> Result<String> {
    Ok(Answer::to("GET", &format!("http://{address}{path}"), &[])?.text())
}

/// The address of a Prometheus.
struct Api(String);

impl Api {
    /// Evaluates a query as Grafana does for a selected cluster.
    fn values(&self, query: &str, cluster: &str) -> Vec<f64> {
        let query = query.replace("$__rate_interval", "5m").replace("$__range", "1h");
        let query = query.replace("$cluster", cluster);
        let encoded: String = query.bytes().map(|byte| format!("%{byte:02x}")).collect();
        let answer = get(&self.0, &format!("/api/v1/query?query={encoded}")).unwrap_or_default();
        let answer: Value = serde_json::from_str(&answer).unwrap_or_default();
        let all = answer["data"]["result"].as_array().into_iter().flatten();
        all.filter_map(|it| it["value"][1].as_str()?.parse().ok())
            .filter(|value: &f64| value.is_finite())
            .collect()
    }
}

/// Starts a Prometheus with the chart's rules.
fn start_prometheus(program: &Path, dir: &Path, jobs: &Value) -> Result<(Process, Api)> {
    let address = format!("127.0.0.1:{}", free_port()?);
    let config = json!({
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": [chart_file("alerts.yaml")],
        "scrape_configs": jobs,
    });
    std::fs::write(dir.join("prometheus.yml"), config.to_string())?;
    let mut command = Command::new(program);
    command.current_dir(dir).args([
        "--config.file=prometheus.yml",
        "--storage.tsdb.path=data",
        "--web.listen-address",
        &address,
    ]);
    Ok((Process::start("prometheus", command, &dir.join("log"))?, Api(address)))
}

/// Two nodes with an image.
struct Site {
    /// Each with the address of its snapshotter's metrics.
    nodes: Vec<(Node, String)>,
    registry: Registry,
    scratch: Scratch,
}

impl Site {
    async fn start() -> Result<Self> {
        let scratch = Scratch::new("monitoring")?;
        let registry = Registry::start(&scratch.dir("registry")?)?;
        let host = &registry.host;
        let mut layers = smoke::layers()?;
        layers.push(smoke::noise("cold", &noise(1, 6 << 20), 6 << 20)?);
        image::push(
            &image::client(host)?,
            "app",
            "oci",
            &layers,
            json!({"Cmd": ["/bin/sh"]}),
        )
        .await?;
        run(&mut nydusify(
            "convert",
            &format!("{host}/app:oci"),
            &format!("{host}/app:1"),
            &scratch.dir("work")?,
        )?)?;
        let mut nodes = Vec::new();
        let mut seeds = Vec::new();
        for name in ["a", "b"] {
            let member = SwarmSettings::new(scratch.path(), &seeds)?;
            let metrics = format!("127.0.0.1:{}", free_port()?);
            seeds.push(member.listen.clone());
            let setup = Setup {
                member: Some(member),
                metrics: Some(metrics.clone()),
                ..Setup::new(host, "")
            };
            nodes.push((
                Node::start(
                    &scratch.dir(name)?,
                    &Setup {
                        read_deadline: Some(5),
                        ..setup
                    },
                )?,
                metrics,
            ));
        }
        nodes.iter().try_for_each(|(node, _)| node.mirror.wait_for_members(2))?;
        Ok(Self {
            nodes,
            registry,
            scratch,
        })
    }

    /// Both nodes pull the image. Then the registry loses its last layer, so the image starts, but a read fails.
    async fn work(&self) -> Result<()> {
        let host = &self.registry.host;
        let name = format!("{}/app:1", self.registry.host);
        let shell = |node: &Node, script: &str| {
            let mut ctr = node.containerd.ctr();
            ctr.args([
                "-n",
                "k8s.io",
                "run",
                "--rm",
                "--snapshotter",
                "nydus",
                "--cgroup",
                "",
                &name,
            ]);
            run(ctr.args([&format!("c{}", free_port()?), "/bin/sh", "-c", script]))
        };
        let manifest: Value = serde_json::from_slice(&image::client(host)?.manifest("app", "1").await?.bytes)?;
        let cold = manifest["layers"]
            .as_array()
            .and_then(|all| all.iter().rev().nth(1)?["digest"].as_str());
        // A pull may notice a missing blob, and fail.
        for (node, _) in &self.nodes {
            node.cri().await?.pull(&name).await?;
        }
        Answer::to(
            "DELETE",
            &format!("http://{host}/v2/app/blobs/{}", cold.context("no layer")?),
            &[],
        )?;
        for (node, _) in &self.nodes {
            shell(node, "true")?;
        }
        let failed = shell(&self.nodes[0].0, "/bin/busybox md5sum /noise/cold-0");
        ensure!(
            failed
                .as_ref()
                .is_err_and(|error| format!("{error:#}").contains("rror")),
            "{failed:?}"
        );
        Ok(())
    }
}

fn can_run() -> bool {
    met(CONTAINERD) && met(&[Need::Program("curl")])
}

#[tokio::test(flavor = "multi_thread")]
async fn dashboard_and_rules_name_existing_metrics() -> Result<()> {
    if !can_run() {
        return Ok(());
    }
    let site = Site::start().await?;
    site.work().await?;
    let mut scraped = Vec::new();
    for (node, snapshotter) in &site.nodes {
        node.mirror
            .wait_for_metric("nydus_p2p_program_up{program=\"snapshotter\"}", 1)?;
        scraped.push(node.mirror.metrics()?);
        scraped.push(Metrics::parse(&get(snapshotter, "/v1/metrics")?)?);
    }
    scraped.push(after_an_unshared_pull(&site.nodes[0].0).await?);
    let existing: BTreeSet<&str> = scraped
        .iter()
        .flat_map(Metrics::samples)
        .map(|sample| sample.name.as_str())
        .collect();
    let texts = queries()?.into_iter().map(|(_, query)| query + " ").collect::<String>()
        + &std::fs::read_to_string(chart_file("alerts.yaml"))?;
    let words = texts.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let named: BTreeSet<&str> = words
        .filter(|word| {
            ["nydus_", "nydusd_", "snapshotter_"]
                .iter()
                .any(|start| word.starts_with(start))
        })
        .collect();
    let missing: Vec<_> = named.difference(&existing).collect();
    ensure!(named.len() > 20 && missing.is_empty(), "no node has {missing:?}");

    let node = &site.nodes[1].0;
    let name = format!("{}/app:1", site.registry.host);
    let mut top = Command::new(bin("nydusctl")?);
    let top = run(top
        .current_dir(&node.dir)
        .args(["top", "--root", "snap", "--mirror-dir", "p2p"]))?;
    ensure!(
        top.split_once("IMAGE ON THIS NODE")
            .is_some_and(|(mirror, own)| mirror.contains("/app@sha256:") && own.contains(&name)),
        "{top}"
    );
    ensure_failure_is_shown(&site, &name)
}

/// Returns a mirror's metrics once it has been told of a pull that has not asked it.
async fn after_an_unshared_pull(node: &Node) -> Result<Metrics> {
    let pull = Pull {
        registry: "other.example".into(),
        repository: "app".into(),
        digest: format!("sha256:{}", "1".repeat(64)),
        time: SystemTime::now(),
    };
    let body = serde_json::to_string(&[pull])?;
    let client = Client::mirror(&node.dir.join("p2p"));
    // The snapshotter's next report replaces this one.
    let scrape = async || {
        client
            .call(axum::http::Method::PUT, "/status/pulls", body.clone().into())
            .await?;
        let metrics = node.mirror.metrics()?;
        let is_counted = metrics
            .samples()
            .iter()
            .any(|it| it.name == "nydus_p2p_unshared_repositories");
        anyhow::Ok(is_counted.then_some(metrics))
    };
    wait::until_async("the unshared pull's metric", scrape).await
}

/// The first node has had a failed read.
fn ensure_failure_is_shown(site: &Site, image: &str) -> Result<()> {
    let [failing, other] = [0, 1].map(|index| &site.nodes[index].0);
    let top = |node: &Node| {
        run(Command::new(bin("nydusctl")?).current_dir(&node.dir).args([
            "top",
            "--root",
            "snap",
            "--mirror-dir",
            "p2p",
        ]))
    };
    let own = top(failing)?;
    ensure!(own.contains("FAILED READS") && !own.contains("Healthy"), "{own}");
    let report = doctor(failing, None)?;
    ensure!(
        report.contains("I/O errors, the last") && report.contains("repository app"),
        "{report}"
    );
    let page = wait::until("the problem on another node's page", || {
        get(&other.mirror.metrics_listen, "/status.json")
            .ok()
            .filter(|page| page.contains("I/O errors (missing)"))
    })?;
    ensure!(
        !serde_json::from_str::<Value>(&page)?["problems"]
            .to_string()
            .contains("app"),
        "{page}"
    );
    ensure!(top(other)?.contains(&format!("affected: {image}")));
    ensure!(failing.mirror.metric("nydus_p2p_unreadable_images")? == 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "tool: Prometheus"]
async fn each_panel_has_data_and_a_failed_read_alerts() -> Result<()> {
    let Some(prometheus) = program("prometheus").filter(|_| can_run()) else {
        skip_optional("prometheus");
        return Ok(());
    };
    let site = Site::start().await?;
    let job = |name, path, targets: Vec<String>| json!({"job_name": name, "metrics_path": path, "static_configs": [{"targets": targets}]});
    let (mirrors, snapshotters) = site
        .nodes
        .iter()
        .map(|(node, own)| (node.mirror.metrics_listen.clone(), own.clone()))
        .unzip();
    let jobs = json!([
        job("mirror", "/metrics", mirrors),
        job("node", "/v1/metrics", snapshotters)
    ]);
    let (mut server, api) = start_prometheus(&prometheus, &site.scratch.dir("prometheus")?, &jobs)?;
    // Without the label `cluster`, the selector has only its choice "All".
    let values = |query: &str| api.values(query, ".*");
    server.wait_until(|| values("sum(up)") == [4.0])?;
    ensure!(values("ALERTS").is_empty(), "an alert on idle nodes");
    site.work().await?;
    for (title, query) in queries()? {
        server
            .wait_until(|| !values(&query).is_empty())
            .with_context(|| format!("{title}: {query}"))?;
    }
    server.wait_until(|| values("count(ALERTS{alertname='ShoalReadsFail', alertstate='firing'})") == [1.0])?;
    let rules: Value = serde_json::from_str(&get(&api.0, "/api/v1/rules")?)?;
    let rules = rules["data"]["groups"][0]["rules"].as_array().context("no rules")?;
    ensure!(rules.iter().all(|rule| rule["health"] == "ok"), "{rules:?}");
    Ok(())
}

#[test]
fn every_query_follows_the_selected_cluster() -> Result<()> {
    for (title, query) in queries()? {
        let metrics = query.matches("nydus").count() + query.matches("snapshotter_").count();
        let selectors = query.matches(r#"{cluster=~"$cluster""#).count();
        ensure!(metrics > 0 && selectors == metrics, "{title}: {query}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "tool: Prometheus"]
async fn dashboard_selects_a_cluster() -> Result<()> {
    let Some(prometheus) = program("prometheus").filter(|_| can_run()) else {
        skip_optional("prometheus");
        return Ok(());
    };
    let clusters = Clusters::start()?;
    let page = Page::in_language("guides/clusters.md", "yaml")?;
    let mut config = page.block("One dashboard for all", 0)?.to_owned();
    let mirrors = clusters.nodes.iter().map(|node| &node.mirror).chain([&clusters.common]);
    for (name, mirror) in ["east-1", "east-2", "west-1", "west-2", "mirror.example.com"]
        .iter()
        .zip(mirrors)
    {
        config = config.replace(&format!("{name}:4002"), &mirror.metrics_listen);
    }
    let config: Value = serde_saphyr::from_str(&config)?;
    let dir = clusters.scratch.dir("prometheus")?;
    let (mut server, api) = start_prometheus(&prometheus, &dir, &config["scrape_configs"])?;
    server.wait_until(|| api.values("sum(up)", "") == [5.0])?;

    let queries = queries()?;
    let (_, count) = queries
        .iter()
        .find(|(title, _)| title == r#""Mirrors""#)
        .context("no such panel")?;
    for (selected, mirrors) in [("east", 2.0), ("common", 1.0), ("(east|west)", 4.0), (".*", 5.0)] {
        ensure!(api.values(count, selected) == [mirrors], "{selected}");
    }
    // A rule that counted all clusters as one would be pending by now.
    server.wait_until(|| api.values("min(count_over_time(up[1m])) > 3", "").len() == 1)?;
    ensure!(api.values("ALERTS", "").is_empty());
    Ok(())
}
