//! Docker with both of its stores, its BuildKit and podman, on pairs of hosts that follow the guides.
//!
//! `SHOAL_ENGINES` is the directory that `tests/setup.sh engines` prints. The first machine has only the registry.

use std::fs::File;
use std::io::Read as _;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, ensure};
use nydus_tests::image::{self, smoke};
use nydus_tests::needs::{program, skip_optional};
use nydus_tests::node::machine::Machine;
use nydus_tests::process::run;
use nydus_tests::registry::Registry;
use serde_json::json;

use super::artifacts::{Format, Release, deliver};
use super::lifecycle::ensure_fails;
use super::page::Page;
use super::testbed::{APP, Testbed, await_cluster, convert};

const CLASSIC: &str = r#"{"features": {"containerd-snapshotter": false}}"#;
const CONTAINERD_STORE: &str = r#"{"features": {"containerd-snapshotter": true}"#;
const NOISE: usize = 12 << 20;
/// Runs in a container.
const LIST: &str = "sh -c 'find /bin /data /noise -type f | sort | xargs sha256sum'";
const FILES: &str = "find /etc/{containerd,containers,docker} -type f | sort | xargs sha256sum";
/// Until the next installation, only a command changes the engines' files.
const WITHOUT_RENEWAL: &str = "systemctl kill --kill-who=main -s STOP nydus-p2p-ports";
const PIDS: &str = "systemctl show --value -p MainPID docker; docker inspect -f '{{.State.Pid}}' idle";

/// Boots the registry and `count` hosts with the engines. Docker Hub has `app:1` to `app:4`, each with a large layer.
async fn boot(count: usize) -> Result<Option<Testbed>> {
    let Some(engines) = std::env::var_os("SHOAL_ENGINES").map(PathBuf::from) else {
        skip_optional("SHOAL_ENGINES, which `tests/setup.sh engines` prints");
        return Ok(None);
    };
    let Some(testbed) = Testbed::boot_with(count + 1, push_images).await? else {
        return Ok(None);
    };
    for node in &testbed.nodes[1..] {
        run(Command::new("cp")
            .arg("-a")
            .arg(&engines)
            .arg(node.path("/srv/engines")))?;
        node.sh(include_str!("engines.sh"))?;
        node.sh("rm -r engines")?;
    }
    Ok(Some(testbed))
}

async fn push_images(registry: &Registry) -> Result<()> {
    let client = image::client(&registry.host)?;
    for tag in 1..=4_u8 {
        let mut noise = vec![0; NOISE];
        File::open("/dev/urandom")?.read_exact(&mut noise)?;
        let layers = [vec![smoke::noise("large", &noise, NOISE)?], smoke::layers()?].concat();
        let config = json!({"Env": ["PATH=/bin"], "Cmd": ["/bin/sh"]});
        image::push(&client, "library/app", &tag.to_string(), &layers, config).await?;
    }
    Ok(())
}

fn start_docker(hosts: &[Machine], settings: &str) -> Result<()> {
    on_all(
        hosts,
        &format!("mkdir -p /etc/docker; echo '{settings}' >/etc/docker/daemon.json; systemctl restart docker"),
    )
}

fn on_all(hosts: &[Machine], script: &str) -> Result<()> {
    hosts.iter().try_for_each(|host| host.sh(script).map(drop))
}

/// Installs the package, and follows the start page and the guide for clusters, which both list the registry.
fn install(hosts: &[Machine]) -> Result<()> {
    deliver(Format::Deb, Release::Current, hosts)?;
    let start = Page::read("start/host.md")?;
    let cluster = Page::read("guides/cluster.md")?;
    on_all(hosts, start.block("Install the package", 0)?)?;
    on_all(
        hosts,
        "sed -i 's/^keep_free.*/keep_free = \"0%\"/' /etc/nydus/nydus-p2p.toml",
    )?;
    on_all(hosts, start.block("Add your registry", 0)?)?;
    on_all(hosts, cluster.block("Registries", 0)?)?;
    if hosts.len() > 1 {
        on_all(
            hosts,
            &format!("(umask 077; echo {} >/etc/nydus/cluster.key)", "7".repeat(64)),
        )?;
        on_all(hosts, cluster.block("Set up a cluster", 1)?)?;
        await_cluster(hosts)?;
    }
    Ok(())
}

/// Runs `script` on each host, and returns the output, which must be the same, and the bytes that the registry has
/// sent.
fn cost(testbed: &Testbed, hosts: &[Machine], script: &str) -> Result<(String, u64)> {
    let sent = || {
        anyhow::Ok(
            testbed.nodes[0]
                .sh("cat /sys/class/net/lan/statistics/tx_bytes")?
                .trim()
                .parse::<u64>()?,
        )
    };
    let before = sent()?;
    let mut outputs = Vec::new();
    for host in hosts {
        // podman warns of the nested machine's cgroups.
        let output = host.sh(script)?;
        outputs.push(String::from_iter(
            output
                .split_inclusive('\n')
                .filter(|line| !line.contains("level=warning")),
        ));
    }
    ensure!(outputs.iter().all(|output| *output == outputs[0]), "{outputs:?}");
    Ok((outputs[0].clone(), sent()? - before))
}

/// Pulls, runs, saves, loads, pushes and builds on an image, and prints the files after each way.
fn tour(engine: &str, image: &str, copy: &str) -> String {
    let run = format!("{engine} run --rm");
    format!(
        "{engine} pull -q {image} >/dev/null 2>&1; {run} {image} {LIST}
         {engine} save -o saved.tar {image} 2>/dev/null; {engine} tag {image} {copy}; {engine} push -q {copy} >/dev/null
         printf 'FROM {image}\\nCOPY Dockerfile /data/\\n' >Dockerfile; mkdir -p context; mv Dockerfile context
         {engine} build -q -t built context >/dev/null 2>&1; {run} built {LIST}
         {engine} rmi -f {image} {copy} built >/dev/null; {engine} load -q -i saved.tar >/dev/null; rm saved.tar
         {run} --pull never {image} {LIST}; {engine} rmi {image} >/dev/null; {engine} system prune -af >/dev/null"
    )
}

/// Takes the first host through `scripts` without Shoal, has `share` set it up, and then takes both through them.
#[expect(clippy::print_stdout, reason = "the figures are shown with --nocapture")]
fn pair_costs_one_host(testbed: &Testbed, scripts: &[String], share: impl Fn(&[Machine]) -> Result<()>) -> Result<()> {
    let hosts = &testbed.nodes[1..];
    let controls = scripts.iter().map(|script| cost(testbed, &hosts[..1], script));
    let controls = controls.collect::<Result<Vec<_>>>()?;
    install(hosts)?;
    share(hosts)?;
    for (script, (expected, direct)) in scripts.iter().zip(controls) {
        let (found, shared) = cost(testbed, hosts, script)?;
        println!("one host without Shoal {direct} bytes, two with it {shared}");
        ensure!(
            found == expected && found.contains("/noise/large-0"),
            "{found}\nis not\n{expected}"
        );
        ensure!(
            direct > NOISE as u64 && shared * 100 <= direct * 105,
            "{shared} bytes, and {direct} for one host"
        );
    }
    Ok(())
}

fn list_registry(hosts: &[Machine], name: &str) -> Result<()> {
    let entry = format!("printf '[[registry]]\\nname = \"{name}\"\\n' >>/etc/nydus/nydus-p2p.toml");
    on_all(hosts, &format!("{entry}; systemctl reload nydus-p2p"))?;
    await_cluster(hosts)
}

/// Waits until each mirror has been told that a registry is insecure.
fn await_hosts_of(hosts: &[Machine], registry: &str) -> Result<()> {
    let knows = format!("grep -q '\"{registry}\"' /var/lib/nydus-p2p/hosts.json");
    hosts.iter().try_for_each(|host| host.until(&knows).map(drop))
}

/// Follows the guide beside a running container, which must not notice.
fn share_with_docker(hosts: &[Machine], expected: &str) -> Result<()> {
    let guide = Page::read("guides/docker.md")?;
    for host in hosts {
        // For ten minutes, BuildKit would keep the hosts from which it has pulled for the control.
        host.sh("systemctl restart docker")?;
        host.sh("docker run -d --name idle registry.example.com/pause:1")?;
        let before = host.sh(PIDS)?;
        let advice = host.sh("shoal-node doctor || true")?;
        ensure!(advice.contains("has not configured Docker"), "{advice}");
        let said = host.sh(guide.block("Share pulls", 0)?)?;
        ensure!(said.contains(expected), "{said}");
        let report = host.sh("shoal-node doctor")?;
        ensure!(report.contains(expected), "{report}");
        ensure!(host.sh(PIDS)? == before, "Docker or its container was restarted");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "tool: needs Docker"]
async fn classic_docker_shares_the_hub_until_the_package_is_removed() -> Result<()> {
    let Some(testbed) = boot(2).await? else { return Ok(()) };
    let hosts = &testbed.nodes[1..];
    start_docker(hosts, CLASSIC)?;
    let scripts = [
        tour("docker", "app:1", "registry.example.com/copy:1"),
        format!(
            "echo FROM app:2 | docker build -q -t built - >/dev/null
             docker run --rm built {LIST}; docker system prune -af >/dev/null"
        ),
    ];
    pair_costs_one_host(&testbed, &scripts, |hosts| {
        share_with_docker(
            hosts,
            "Docker shares the public images of docker.io; for other registries",
        )
    })?;

    let host = &hosts[0];
    host.sh("systemctl stop nydus-p2p; docker pull app:3; systemctl start nydus-p2p")?;
    host.until("curl -fsS 127.0.0.1:4003/healthy")?;

    // As in the unit of Docker 20.10.
    host.sh("shoal-node mirror --off
         printf '[Unit]\\nRequires=containerd.service\\n' >/etc/systemd/system/docker.service.d/requires.conf
         systemctl daemon-reload")?;
    let before = host.sh(PIDS)?;
    ensure_fails(host, "shoal-node mirror --all", "systemd would restart Docker")?;
    ensure!(host.sh(PIDS)? == before, "Docker or its container was restarted");

    host.sh("echo 'typo = 1' >>/etc/nydus/nydus-p2p.toml")?;
    ensure_fails(host, "systemctl reload nydus-p2p", "failed")?;
    ensure_fails(host, "shoal-node mirror --all", "typo")?;
    host.sh("curl -fsS 127.0.0.1:4003/healthy")?;

    host.sh("apt-get remove -y shoal; test ! -e /etc/docker/certs.d")?;
    ensure!(host.sh("cat /etc/docker/daemon.json")?.trim() == CLASSIC);
    ensure!(!host.sh("docker info")?.contains("4001") && host.sh(PIDS)? == before);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "tool: needs Docker"]
async fn containerd_store_shares_each_registry_and_keeps_its_settings() -> Result<()> {
    let Some(testbed) = boot(2).await? else { return Ok(()) };
    let hosts = &testbed.nodes[1..];
    let insecure = "registry.example.com:5000";
    start_docker(
        hosts,
        &format!(r#"{CONTAINERD_STORE}, "insecure-registries": ["10.0.0.0/24"]}}"#),
    )?;
    let files = hosts[0].sh(FILES)?;
    let scripts = [
        tour("docker", "app:1", "registry.example.com/copy:1"),
        tour(
            "docker",
            "registry.example.com/library/app:2",
            "registry.example.com/copy:2",
        ),
        tour(
            "docker",
            &format!("{insecure}/library/app:3"),
            &format!("{insecure}/copy:3"),
        ),
    ];
    pair_costs_one_host(&testbed, &scripts, |hosts| {
        list_registry(hosts, insecure)?;
        share_with_docker(hosts, &format!("images of docker.io, registry.example.com, {insecure}"))?;
        await_hosts_of(hosts, insecure)
    })?;

    let host = &hosts[0];
    // Our file hides the certificates beside it.
    let authority = "/etc/docker/certs.d/registry.example.com/ca.crt";
    for edit in [
        format!("cp /etc/registry/ca.pem {authority}"),
        format!("rm {authority}"),
    ] {
        host.sh(&edit)?;
        host.until("shoal-node doctor")?;
    }
    host.sh(&format!(
        "systemctl stop nydus-p2p; docker pull {insecure}/library/app:4"
    ))?;
    host.sh("shoal-node mirror --off")?;
    ensure!(host.sh(FILES)? == files);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "tool: needs Docker"]
async fn docker_checks_the_hubs_certificate_as_before() -> Result<()> {
    const WITHOUT_DROP_IN: &str = "rm /usr/lib/systemd/system/docker.service.d/zz-shoal.conf; systemctl daemon-reload";
    let Some(testbed) = boot(1).await? else { return Ok(()) };
    let hosts = &testbed.nodes[1..];
    let host = &hosts[0];
    install(hosts)?;
    host.sh(
        "head -n -$(wc -l </etc/registry/ca.pem) /etc/ssl/certs/ca-certificates.crt >bundle
         cp bundle /etc/ssl/certs/ca-certificates.crt; systemctl restart nydus-snapshotter nydus-p2p",
    )?;
    let pull = "docker pull app:1";
    // BuildKit keeps its clients for ten minutes.
    let build = "systemctl restart docker; echo FROM app:2 | docker build -";
    let ensure_refused = || {
        ensure_fails(host, pull, "certificate")?;
        // It reports only the error of the first host.
        ensure_fails(host, build, "failed to resolve source metadata")
    };

    for has_containerd_store in [false, true] {
        let start = |mirrors: &str| {
            let store = format!(r#""features": {{"containerd-snapshotter": {has_containerd_store}}}"#);
            start_docker(hosts, &format!(r#"{{{store}, "registry-mirrors": [{mirrors}]}}"#))
        };
        start("")?;
        let files = host.sh(FILES)?;
        host.sh("shoal-node mirror --all")?;
        ensure_refused()?;

        // This is what releases up to 0.1.4 have left. The build shows that Docker then accepts the certificate.
        host.sh(WITHOUT_RENEWAL)?;
        host.sh(WITHOUT_DROP_IN)?;
        host.sh("rm -r /etc/docker/certs.d/docker.io
             sed -i '/has_hub_file/s/true/false/' /var/lib/shoal-node/engines/journal.json")?;
        ensure_fails(host, "shoal-node doctor", "run `shoal-node mirror --all` again")?;
        host.sh(&format!("{build}; docker system prune -af; dpkg -i shoal_*.deb"))?;
        ensure_refused()?;
        host.sh("shoal-node mirror --off")?;
        ensure!(host.sh(FILES)? == files);

        host.sh(WITHOUT_RENEWAL)?;
        host.sh(WITHOUT_DROP_IN)?;
        start(r#""http://127.0.0.1:4001""#)?;
        ensure_fails(host, "shoal-node doctor", "accepts any certificate")?;
        host.sh("dpkg -i shoal_*.deb")?;
        ensure_refused()?;
        host.sh("shoal-node mirror --off")?;

        // Nothing listens at the first of the operator's mirrors. The second is the only way to the images.
        start(r#""https://registry.example.com:1""#)?;
        host.sh("shoal-node mirror --all")?;
        ensure!(host.sh(pull).is_err() && host.sh(build).is_err());
        host.sh("sed -i 's|https://registry.example.com:1|http://registry.example.com:5000|' /etc/docker/daemon.json")?;
        host.sh("systemctl stop nydus-p2p; systemctl reload docker")?;
        host.sh("grep registry.example.com:5000 /etc/docker/certs.d/docker.io/hosts.toml; systemctl restart docker")?;
        host.sh(&format!("{pull}; {build}"))?;
        host.sh("docker system prune -af; systemctl start nydus-p2p; shoal-node mirror --off")?;
        host.sh("test ! -e /etc/docker/certs.d")?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "tool: needs podman and GnuPG"]
async fn podman_finds_signatures_as_before() -> Result<()> {
    if program("gpg").is_none() {
        skip_optional("GnuPG");
        return Ok(());
    }
    let Some(testbed) = boot(1).await? else { return Ok(()) };
    let hosts = &testbed.nodes[1..];
    let host = &hosts[0];
    let signed = "registry.example.com/signed/app:1";
    let pull = format!("podman rmi -af; podman pull {signed}");
    install(hosts)?;
    host.sh("shoal-node mirror --all")?;

    host.sh(WITHOUT_RENEWAL)?;
    // The drop-in is older than the policy, and so is as releases up to 0.1.4 have written it.
    let rule = json!([{"type": "signedBy", "keyType": "GPGKeys", "keyPath": "/srv/release.gpg"}]);
    let policy = json!({
        "default": [{"type": "insecureAcceptAnything"}],
        "transports": {"docker": {"registry.example.com/signed": rule}},
    });
    host.sh(&format!(
        "export GNUPGHOME=/run/gpg; mkdir -m 700 $GNUPGHOME
         gpg --batch --passphrase '' --quick-generate-key release@example.com rsa2048 sign; gpg --export >release.gpg
         podman pull {APP}:1; podman push --sign-by release@example.com {APP}:1 {signed}; gpgconf --kill all
         echo '{policy}' >/etc/containers/policy.json"
    ))?;
    ensure_fails(host, &pull, "no signature exists")?;

    for repair in ["dpkg -i shoal_*.deb", "shoal-node mirror --all"] {
        let said = host.sh(repair)?;
        ensure!(
            said.contains("registry.example.com is not shared, because the signatures"),
            "{said}"
        );
        host.sh(&pull)?;
        host.sh("grep 4001/docker.io /etc/containers/registries.conf.d/zz-shoal.conf")?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "tool: needs podman"]
async fn podman_shares_on_a_host_without_containerd() -> Result<()> {
    let Some(testbed) = boot(2).await? else { return Ok(()) };
    let hosts = &testbed.nodes[1..];
    on_all(
        hosts,
        "systemctl stop containerd; rm /usr/bin/containerd /usr/sbin/dockerd
         rm /usr/lib/systemd/system/{containerd,docker}.*; systemctl daemon-reload",
    )?;
    // Only podman has the registry's CA, and knows that its other port has no TLS.
    let insecure = "registry.example.com:5000";
    on_all(
        hosts,
        &format!(
            "head -n -$(wc -l </etc/registry/ca.pem) /etc/ssl/certs/ca-certificates.crt >bundle
             cp bundle /etc/ssl/certs/ca-certificates.crt
             for name in docker.io registry.example.com; do
               install -D /etc/registry/ca.pem /etc/containers/certs.d/$name/ca.crt
             done
             printf '[[registry]]\\nlocation = \"{insecure}\"\\ninsecure = true\\n' >>/etc/containers/registries.conf"
        ),
    )?;
    let files = hosts[0].sh("find /etc/containers -type f | sort | xargs sha256sum")?;
    let guide = Page::read("guides/podman.md")?;
    let scripts = [
        tour("podman", "docker.io/library/app:1", "registry.example.com/copy:1"),
        tour(
            "podman",
            "registry.example.com/library/app:2",
            "registry.example.com/copy:2",
        ),
        tour(
            "podman",
            &format!("{insecure}/library/app:4"),
            "registry.example.com/copy:4",
        ),
    ];
    pair_costs_one_host(&testbed, &scripts, |hosts| {
        list_registry(hosts, insecure)?;
        on_all(hosts, guide.block("Share pulls", 0)?)?;
        await_hosts_of(hosts, insecure)
    })?;

    let host = &hosts[0];
    let report = host.sh("shoal-node doctor")?;
    ensure!(
        report.contains("podman shares the public images of docker.io, registry.example.com"),
        "{report}"
    );
    let blocked = "[[registry]]\nlocation = 'docker.io'\nblocked = true\n";
    std::fs::write(host.path("/srv/own.conf"), blocked)?;
    host.sh("mv /srv/own.conf /etc/containers/registries.conf.d")?;
    let is_shared = "grep 4001/docker.io /etc/containers/registries.conf.d/zz-shoal.conf";
    host.until(&format!("! {is_shared}"))?;
    ensure_fails(host, "podman pull docker.io/library/app:3", "blocked")?;
    host.sh("rm /etc/containers/registries.conf.d/own.conf")?;
    host.until(is_shared)?;
    host.sh("shoal-node mirror --off")?;
    ensure!(host.sh("find /etc/containers -type f | sort | xargs sha256sum")? == files);
    guide.ensure_used_except(&[])
}

/// Returns a script that fails unless the archive of an image has all layers that its manifest lists.
fn ensure_saved_whole(image: &str) -> String {
    format!(
        "docker save -o saved.tar {image}; tar tf saved.tar >saved
         layers=$(tar xOf saved.tar manifest.json | jq -er '.[].Layers[]')
         for layer in $layers; do grep -qx $layer saved || {{ echo \"the archive lacks $layer\" >&2; exit 1; }}; done"
    )
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "tool: needs Docker"]
async fn lazy_docker_exports_whole_images_and_holds_the_package() -> Result<()> {
    let Some(testbed) = boot(1).await? else { return Ok(()) };
    let hosts = &testbed.nodes[1..];
    let host = &hosts[0];
    let signed = "registry.example.com/library/app:1";
    start_docker(hosts, &format!("{CONTAINERD_STORE}}}"))?;
    let script = tour("docker", signed, "registry.example.com/copy:1");
    let control = host.sh(&script)?;

    install(hosts)?;
    convert(host, 1)?;
    let guide = Page::read("guides/docker.md")?;
    let said = host.sh(guide.block("Start images lazily", 0)?)?;
    ensure!(said.lines().any(|line| line == "hello"), "{said}");
    host.sh(&format!(
        "openssl genpkey -algorithm ed25519 -out index.key; openssl pkey -in index.key -pubout -out /etc/nydus/index.pub
         nydusify index {signed} --key index.key
         sed -i 's/^index_keys.*/index_keys = [\"index.pub\"]/' /etc/nydus/config.toml
         systemctl restart nydus-snapshotter"
    ))?;
    ensure!(host.sh(&script)? == control);

    let nydus = format!("{APP}:1-nydus");
    host.sh(&format!("docker pull -q {nydus}; {}", ensure_saved_whole(&nydus)))?;

    let lazy_pulls = || {
        anyhow::Ok(
            host.sh("journalctl -u nydus-snapshotter")?
                .matches("are read lazily")
                .count(),
        )
    };
    ensure!(lazy_pulls()? == 0);
    host.sh("docker system prune -af
         sed -i '/^.image/a lazy_docker_pulls = true' /etc/nydus/config.toml; systemctl restart nydus-snapshotter")?;
    host.sh(&format!("docker run --rm {signed} true; docker run --rm {nydus} true"))?;
    ensure!(lazy_pulls()? == 1);
    let report = host.sh("shoal-node doctor")?;
    ensure!(report.contains("`docker save` of such an image"), "{report}");
    for image in [signed, &nydus] {
        ensure_fails(host, &ensure_saved_whole(image), "lacks")?;
    }

    // Without the key, the skipped layers follow, also for an image that has only a name of this host.
    host.sh(&format!(
        "docker tag {nydus} own:1; docker rmi {nydus}
         sed -i /^lazy_docker_pulls/d /etc/nydus/config.toml; systemctl restart nydus-snapshotter"
    ))?;
    for image in [signed, "own:1"] {
        nydus_test_support::wait::until_ok("the skipped layers", || host.sh(&ensure_saved_whole(image)))?;
    }

    ensure_fails(host, "apt-get remove -y shoal", "Docker uses the snapshotter")?;
    ensure_fails(host, "shoal-node retire", "Docker uses the snapshotter")?;
    host.sh("docker system prune -af")?;
    start_docker(hosts, CLASSIC)?;
    host.sh(&format!(
        "nydusctl mount --work-dir /var/lib/docker/own {APP}:1-nydus '/srv/my mount'"
    ))?;
    let advice = "nydusctl umount '/srv/my mount' --work-dir /var/lib/docker/own";
    ensure_fails(host, "apt-get remove -y shoal", advice)?;
    host.sh(&format!("{advice}; apt-get remove -y shoal"))?;
    guide.ensure_used_except(&["Share pulls"])
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "tool: needs Docker"]
async fn lazy_reads_go_where_docker_pulls() -> Result<()> {
    let Some(testbed) = boot(1).await? else { return Ok(()) };
    let hosts = &testbed.nodes[1..];
    let host = &hosts[0];
    install(hosts)?;
    for tag in 1..=4 {
        let source = format!("registry.example.com/library/app:{tag}");
        host.sh(&format!("nydusify convert --source {source} --target-suffix=-nydus"))?;
    }
    // Only the proxy, and the name of the site's mirror, lead to the registry. Only Docker has its CA.
    testbed.nodes[0].sh(&format!(
        "cat >proxy.py <<'END'\n{PROXY}END\nsystemd-run --unit proxy python3 /srv/proxy.py"
    ))?;
    host.sh("shoal-node install; shoal-node mirror --all
         printf '127.0.0.1 localhost\\n10.0.0.1 registry.example.com\\n' >/etc/hosts
         head -n -$(wc -l </etc/registry/ca.pem) /etc/ssl/certs/ca-certificates.crt >bundle
         cp bundle /etc/ssl/certs/ca-certificates.crt; systemctl restart nydus-snapshotter nydus-p2p
         for name in docker.io registry.test; do
           install -D /etc/registry/ca.pem /etc/docker/certs.d/$name/ca.crt
         done")?;
    for (image, setting) in [
        ("app:1", r#""registry-mirrors": ["https://registry.example.com"]"#),
        (
            "10.0.0.1:5000/library/app:2",
            r#""insecure-registries": ["10.0.0.1:5000"]"#,
        ),
        (
            "registry.example.com:5000/library/app:3",
            r#""insecure-registries": ["10.0.0.0/8"]"#,
        ),
        (
            "registry.test/library/app:4",
            r#""proxies": {"https-proxy": "http://10.0.0.1:3128"}"#,
        ),
    ] {
        start_docker(
            hosts,
            &format!(r#"{CONTAINERD_STORE}, "storage-driver": "nydus", {setting}}}"#),
        )?;
        let read = host.sh(&format!("docker run --rm {image}-nydus sh -c 'cat /noise/* | wc -c'"))?;
        ensure!(read.ends_with(&format!("{NOISE}\n")), "{setting}: {read}");
    }
    Ok(())
}

/// Leads every tunnel to the registry.
const PROXY: &str = r#"import select, socket, socketserver
class Tunnel(socketserver.BaseRequestHandler):
    def handle(self):
        client, server = self.request, socket.create_connection(("10.0.0.1", 443))
        client.recv(9999)
        client.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
        while data := (ready := select.select([client, server], [], [])[0][0]).recv(1 << 16):
            (server if ready is client else client).sendall(data)
socketserver.ThreadingTCPServer(("10.0.0.1", 3128), Tunnel).serve_forever()
"#;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "tool: needs nerdctl, with its scripts for rootless containerd"]
async fn rootless_nerdctl_runs_a_lazy_image() -> Result<()> {
    let names = ["nerdctl", "containerd-rootless.sh", "containerd-rootless-setuptool.sh"];
    let Some(programs) = names.map(program).into_iter().collect::<Option<Vec<_>>>() else {
        skip_optional("nerdctl, with its scripts for rootless containerd");
        return Ok(());
    };
    let Some(testbed) = boot(1).await? else { return Ok(()) };
    let hosts = &testbed.nodes[1..];
    let host = &hosts[0];
    run(Command::new("cp").args(programs).arg(host.path("/usr/local/bin")))?;
    install(hosts)?;
    convert(host, 1)?;
    host.sh(include_str!("rootless.sh"))?;
    let as_user = |script: &str| {
        std::fs::write(host.path("/srv/script"), script)?;
        host.sh("setpriv --reuid 2000 --regid 2000 --clear-groups --reset-env \
                 env XDG_RUNTIME_DIR=/run/user/2000 bash -euo pipefail -c 'cd; . /srv/script'")
    };
    as_user("containerd-rootless-setuptool.sh install")?;
    let guide = Page::read("guides/rootless.md")?;
    as_user(guide.block("Start the snapshotter", 0)?)?;
    for step in ["true", "systemctl --user restart containerd"] {
        as_user(step)?;
        nydus_test_support::wait::until_ok("containerd", || as_user("nerdctl --snapshotter nydus info"))?;
        let said = as_user(guide.block("Run an image", 0)?)?;
        ensure!(said.lines().any(|line| line == "hello"), "{said}");
    }
    guide.ensure_used_except(&[])
}
