//! A start needs one login of Shoal, beside those of containerd.

use anyhow::{Result, ensure};
use nydus_test_support::registry::MockRegistry;
use nydus_tests::image::versions::Version;
use nydus_tests::needs::{CONTAINERD, met};
use nydus_tests::node::task::Tasks;
use nydus_tests::node::{Node, Setup};

use super::sharing::{Format, Site};

#[tokio::test(flavor = "multi_thread")]
async fn nydusd_uses_the_snapshotters_token_until_it_is_refused() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let site = Site::new("logins")?;
    let files = Version::new(1, 16, 1 << 20);
    site.publish(Format::Converted, "app", "1", &[files.tar()]).await?;
    let registry = MockRegistry::start();
    site.copy_image("app", &registry).await?;
    let accept = |token: &str| {
        registry.only("app", &format!("Bearer {token}"));
        registry.issue_token(token, None);
    };
    let logins_of = |program: &str| {
        let logins = registry.token_requests();
        logins
            .iter()
            .filter(|it| it.header("user-agent").starts_with(program))
            .count()
    };
    accept("first");

    let setup = Setup {
        registry: registry.host.clone(),
        ..site.setup()
    };
    let node = Node::start(&site.scratch.dir("node")?, &setup)?;
    let image = format!("{}/app:1", registry.host);
    node.cri().await?.pull(&image).await?;
    let tasks = Tasks::new(&node.containerd, "nydus");
    let container = tasks.run(&image)?;
    files.check_file(&container.root, 0)?;
    node.settle()?;
    let logins = [logins_of("containerd-nydus-grpc"), logins_of("nydusd")];
    ensure!(logins == [1, 0], "{:?}", registry.token_requests());

    accept("second");
    files.check(&container.root)?;
    ensure!(logins_of("nydusd") == 1, "{:?}", registry.token_requests());
    Ok(())
}
