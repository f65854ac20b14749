//! Preheat and `doctor` at a cloud's registry, whose passwords come from kubelet's credential providers and expire.

use std::process::{Command, Stdio};
use std::sync::atomic::Ordering;

use nydus_test_support::authority::Authority;
use nydus_tests::node::Private;
use nydus_tests::node::cri::Cri;
use nydus_tests::process::bin;
use nydus_tests::registry::auth_proxy::{AuthProxy, PASSWORD, USER};
use nydus_tests::registry::fault_injector::ResponseFault;
use nydus_tests::registry::throttling_proxy::Disconnect;

use super::*;
use crate::runtime::doctor::doctor;

#[tokio::test(flavor = "multi_thread")]
async fn preheat_and_doctor_use_providers_and_no_secret_of_a_pod() -> Result<()> {
    let Some(site) = Site::new("plain-providers")? else {
        return Ok(());
    };
    site.push("small", &[Layer::of(&[file("data", "small")])?]).await?;
    site.push("large", &[noise("data", 1, 48 * MIB)?]).await?;
    let authority = Authority::generate(&site.scratch.dir("authority")?)?;
    let cloud = AuthProxy::start(&site.registry.host, &authority).await?;
    let private = Private {
        ca: authority.ca(),
        lazy_ca: authority.ca(),
        docker_config: site.scratch.dir("none")?,
    };
    let setup = Setup {
        registry: cloud.host.clone(),
        private: Some(private),
        image_service: true,
        ..site.setup(&[])
    };
    let mut node = Node::start(&site.scratch.dir("n")?, &setup)?;
    let dir = node.dir.clone();
    let preheat = |repository: &str| {
        let mut command = Command::new(bin("nydusctl")?);
        command
            .current_dir(&dir)
            .env("DOCKER_CONFIG", "none")
            .args(["preheat", "--mirror-dir", "p2p"]);
        command
            .args(["--snapshotter-config", "snapshotter.toml"])
            .arg(format!("{}/{repository}:1", cloud.host));
        anyhow::Ok(command)
    };
    let refusal = |command: &mut Command| run(command).err().map(|error| format!("{error:#}")).unwrap_or_default();

    let small = format!("{}/small:1", cloud.host);
    Cri::connect(&dir.join("snap.sock"), &dir.join("pods"))
        .await?
        .pull_as(&small, USER, PASSWORD)
        .await?;
    ensure!(
        refusal(&mut preheat("small")?).contains("401"),
        "a pod's secret was used"
    );

    let issue = |password: &str| {
        let auth = json!({&cloud.host: {"username": USER, "password": password}});
        // It claims a lifetime that the password does not have.
        let response = json!({"cacheKeyType": "Registry", "cacheDuration": "12h", "auth": auth});
        std::fs::write(dir.join("issuing"), response.to_string())?;
        std::fs::rename(dir.join("issuing"), dir.join("issued"))?;
        cloud.set_password(password);
        cloud.revoke_urls(axum::http::StatusCode::FORBIDDEN);
        anyhow::Ok(())
    };
    let provider = |script: &str| {
        json!({
            "name": "sh", "args": ["-c", format!("{script}; cat {:?}", dir.join("issued"))], "matchImages": [cloud.host],
            "defaultCacheDuration": "0s", "apiVersion": "credentialprovider.kubelet.k8s.io/v1",
        })
    };
    node.add_provider(&provider("true"))?;
    for password in ["first", "second"] {
        issue(password)?;
        ensure!(run(preheat("small")?.arg("--index"))?.contains("on 1 of 1 nodes"));
    }
    std::fs::write(dir.join("own"), format!("{USER}:wrong"))?;
    ensure!(
        refusal(preheat("small")?.args(["--credential-file", "own"])).contains("401"),
        "the caller's own must win"
    );

    // The store holds the preheat until the password has changed.
    cloud.store_faults().set(ResponseFault::Hang);
    let running = preheat("large")?
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    until(&node, || Ok(cloud.store_faults().mirror_hits() > 0))?;
    let tokens = cloud.counters.tokens.load(Ordering::Relaxed);
    issue("third")?;
    cloud.break_connections(Disconnect::Closed)?;
    cloud.store_faults().set(ResponseFault::None);
    let ended = tokio::task::block_in_place(|| running.wait_with_output())?;
    ensure!(ended.status.success(), "{ended:?}\n{}", node.mirror.log());
    ensure!(
        cloud.counters.tokens.load(Ordering::Relaxed) > tokens,
        "the new password was not used"
    );
    ensure!(
        !(node.mirror.log() + &node.snapshotter.log()).contains("third"),
        "the password was logged"
    );

    // A cloud's provider is slower than a mount waits.
    std::fs::write(
        dir.join("providers.json"),
        json!({"providers": [provider("sleep 2")]}).to_string(),
    )?;
    let report = doctor(&node, Some(&format!("{}/large:1", cloud.host)))?;
    ensure!(
        report.contains("does not load lazily") && !report.contains("pull secret,"),
        "{report}"
    );
    Ok(())
}
