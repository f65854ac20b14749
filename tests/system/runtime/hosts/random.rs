//! Seeded `hosts.toml` files, with containerd's pull of the plain image as the reference.

#![expect(clippy::print_stdout, reason = "the test runner shows it")]

use fastrand::Rng;

use super::*;

/// A host, its address in the file, and its keys, of which some may be missing.
async fn host(site: &Site, rng: &mut Rng) -> Result<(SiteHost, String, String)> {
    let mut keys = Vec::new();
    let paths = [
        ("/v2", ""),
        ("/v2", "/v2/"),
        ("/a/b/v2", "/a/b"),
        ("/v2/project", "/v2/project"),
        ("", ""),
    ];
    let (root, path) = paths[rng.usize(..paths.len())];
    if !root.ends_with("/v2") {
        keys.push("override_path = true".to_owned());
    }
    let tls = match rng.u8(..3) {
        0 => None,
        1 => Some(site.authority.acceptor(&[])?),
        _ => {
            keys.push(format!(
                "client = [[{:?}, '../../../../ca/client.key']]",
                site.authority.file("client.cert")
            ));
            Some(site.authority.mutual_acceptor()?)
        }
    };
    if tls.is_some() || rng.bool() {
        let ca = site.authority.ca();
        keys.extend(rng.choice([
            format!("ca = {ca:?}"),
            format!("ca = [{ca:?}]"),
            "skip_verify = true".into(),
        ]));
    }
    let header = (rng.u8(..4) == 0).then_some("north");
    keys.extend(header.map(|value| format!("header = {{X-Site = {value:?}}}")));
    let capabilities = rng
        .choice([
            "",
            "",
            "",
            "",
            "'pull', 'resolve'",
            "'Resolve', 'pull'",
            "'pull'",
            "'pull'",
            "'resolve'",
        ])
        .filter(|list| !list.is_empty());
    keys.extend(capabilities.map(|list| format!("capabilities = [{list}]")));
    keys.retain(|_| rng.u8(..12) > 0);

    let fault = rng
        .choice([("/", 404), ("/", 503), ("/", 403), ("/blobs/", 404), ("/blobs/", 500)])
        .filter(|_| rng.u8(..3) == 0);
    let rules = Rules {
        root,
        header,
        fault,
        account: (rng.u8(..4) == 0).then_some(ACCOUNT),
        ..Rules::default()
    };
    keys.push(format!("# {rules:?}\n"));
    let host = SiteHost::start(&site.registry.host, tls, rules).await?;
    let address = format!(
        "{}{path}",
        host.url.trim_start_matches(if rng.bool() { "https://" } else { " " })
    );
    Ok((host, address, keys.join("\n")))
}

/// Returns whether containerd has pulled.
async fn compare(site: &Site, seed: u64, has_mirror: bool) -> Result<bool> {
    let rng = &mut Rng::with_seed(seed);
    let mut hosts = Vec::new();
    let mut content = String::new();
    let has_server = rng.bool();
    for index in 0..rng.usize(2..5) {
        let (host, address, keys) = host(site, rng).await?;
        content += &if index == 0 && has_server {
            format!("server = {address:?}\n")
        } else {
            format!("[host.{address:?}]\n")
        };
        content += &keys;
        hosts.push(host);
    }
    let folder = [NAME, NAME, "closed.invalid_5000_", "_default"][rng.usize(..4)];
    site.configure(folder, &content)?;

    let repository = format!("app{seed}");
    site.push(&repository).await?;
    if let Err(error) = site.cri.pull_as(&format!("{NAME}/{repository}:plain"), "u", "p").await {
        println!("seed {seed}: containerd does not pull with {folder}: {error:#}");
        return Ok(false);
    }
    let by_containerd: Vec<_> = hosts.iter().map(SiteHost::take_contact).collect();
    let context = || format!("SHOAL_SEED={seed}, {folder}/hosts.toml:\n{content}");
    site.mount(NAME, &repository).await.with_context(context)?;
    let before = site.mirrored()?;
    let began = std::time::Instant::now();
    site.read(&repository, 0).with_context(context)?;
    let is_mirrored = site.mirrored()? > before;
    println!(
        "seed {seed}: read in {:?}, through the mirror: {is_mirrored}",
        began.elapsed()
    );
    let has_secrets = content.contains("client =")
        || content.contains("header =")
        || content.matches(ACCOUNT).count() > usize::from(!content.contains("['resolve']"));
    ensure!(
        has_secrets || is_mirrored == has_mirror,
        "{}\n{}",
        context(),
        site.node.nydusd_log()
    );
    if content.contains("['resolve']") {
        // containerd asks such a host in its turn, although it lacks `pull`. Shoal prefers the others.
        return Ok(true);
    }
    for (host, is_allowed) in hosts.iter().zip(by_containerd) {
        ensure!(
            is_allowed || !host.take_contact(),
            "only Shoal has contacted {}, with {:#?}; {}",
            host.url,
            host.take_requests(),
            context()
        );
    }
    Ok(true)
}

async fn compare_all(has_mirror: bool, first: u64) -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let number = |name, default: u64| std::env::var(name).map_or(Ok(default), |text| text.parse());
    let first = number("SHOAL_SEED", first)?;
    let cases = number(
        "SHOAL_CASES",
        if std::env::var_os("SHOAL_ALL").is_some() {
            100
        } else {
            10
        },
    )?;
    let site = Site::start(has_mirror).await?;
    let mut pulled = 0;
    for seed in first..first + cases {
        pulled += u64::from(compare(&site, seed, has_mirror).await?);
    }
    println!("containerd has pulled with {pulled} of {cases} files");
    assert!(pulled * 4 >= cases);
    assert_eq!(site.mirrored()? > 0, has_mirror);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn nydusd_reads_where_containerd_pulls() -> Result<()> {
    compare_all(false, 0).await
}

#[tokio::test(flavor = "multi_thread")]
async fn mirror_reads_where_containerd_pulls() -> Result<()> {
    compare_all(true, 1000).await
}
