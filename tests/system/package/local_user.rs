//! An unprivileged user cannot pose as the mirror.

use anyhow::{Result, ensure};
use nydus_tests::node::machine::Machine;

use super::artifacts::{Format, Release, deliver};
use super::page::Page;
use super::testbed::Testbed;

const AS_USER: &str = "setpriv --reuid=65534 --regid=65534 --clear-groups";
/// Prints each way in which a port can be listened on.
const TAKE: &str = r#"
import itertools, socket, sys
options = [[], [socket.SO_REUSEADDR], [socket.SO_REUSEPORT], [socket.SO_REUSEADDR, socket.SO_REUSEPORT]]
for host, chosen in itertools.product(["127.0.0.1", "0.0.0.0", "::", "::ffff:127.0.0.1"], options):
    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as one:
            for option in chosen:
                one.setsockopt(socket.SOL_SOCKET, option, 1)
            one.bind((host, int(sys.argv[1])))
            one.listen()
            print(host, chosen)
    except OSError:
        pass
"#;
/// Answers with the mirror's words.
const POSE: &str = r#"
import socket
server = socket.create_server(("127.0.0.1", 5001))
while True:
    with server.accept()[0] as one:
        one.recv(4096)
        one.sendall(b"HTTP/1.1 404 Not Found\r\n\r\nnydus-p2p: no such route")
"#;

fn take(port: u16) -> String {
    format!("{AS_USER} /usr/bin/python3 /etc/take.py {port}")
}

fn ensure_held(node: &Machine, port: u16) -> Result<()> {
    let taken = node.sh(&take(port))?;
    ensure!(taken.is_empty(), "a user can listen on {port}: {taken}");
    Ok(())
}

fn await_release(node: &Machine, port: u16) -> Result<()> {
    node.until(&format!("{} | grep .", take(port))).map(drop)
}

fn start_mirror(node: &Machine, port: u16) -> Result<()> {
    let mark = node.sh("journalctl -u nydus-p2p-ports | wc -l")?;
    node.sh("systemctl start nydus-p2p")?;
    node.until(&format!(
        "journalctl -u nydus-p2p-ports | tail -n +{} | grep 'holding 127.0.0.1:{port}'",
        mark.trim()
    ))?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: builds a package and boots a machine twice"]
async fn port_of_a_stopped_mirror_is_held_until_it_is_given_up() -> Result<()> {
    let Some(mut testbed) = Testbed::boot(1).await? else {
        return Ok(());
    };
    deliver(Format::Tarball, Release::Current, &testbed.nodes)?;
    let node = &testbed.nodes[0];
    node.sh(&format!(
        "cat >/etc/take.py <<'EOF'{TAKE}EOF\ncat >/etc/pose.py <<'EOF'{POSE}EOF"
    ))?;
    await_release(node, 4001)?;
    node.sh(Page::read("reference/node.md")?.block("Install the tarball", 0)?)?;
    node.until("journalctl -u nydus-p2p-ports | grep 'holding 127.0.0.1:4001'")?;
    ensure_held(node, 4001)?;

    node.sh("systemctl stop nydus-p2p")?;
    for port in 4001..=4003 {
        ensure_held(node, port)?;
    }
    // This status of curl says that the connection was refused.
    node.sh("curl -s 127.0.0.1:4001 || test $? = 7")?;
    let holder = "systemctl show --value -p MainPID nydus-p2p-ports";
    let before_upgrade = node.sh(holder)?;
    node.sh("shoal-*/install.sh")?;
    ensure!(node.sh(holder)? == before_upgrade, "an upgrade has opened the ports");
    node.until("curl -fsS 127.0.0.1:4003/healthy")?;
    node.sh("echo 'data_dir = \"/tmp/second\"' >/tmp/second.toml")?;
    let second = node.sh("timeout 60 nydus-p2p --config /tmp/second.toml 2>&1 || true")?;
    ensure!(second.contains("is another nydus-p2p running?"), "{second}");

    // A user's service starts as early as any can, and the mirror does not start at all.
    node.sh(&format!(
        "printf '[Service]\\nType=oneshot\\nRemainAfterExit=yes\\nExecStart={}\\nStandardOutput=file:/run/taken\\n' \
           >/etc/systemd/system/early.service
         systemctl add-wants nydus-snapshotter.service early.service
         mkdir -p /etc/systemd/system/nydus-p2p.service.d
         printf '[Unit]\\nConditionPathExists=/run/go\\n' >/etc/systemd/system/nydus-p2p.service.d/late.conf",
        take(4001)
    ))?;
    testbed.reboot("/etc/take.py /etc/pose.py /srv")?;
    let node = &testbed.nodes[0];
    node.until("systemctl is-active early")?;
    ensure!(
        node.sh("cat /run/taken")?.is_empty(),
        "a user has the port after a boot"
    );

    node.sh(&format!(
        "systemd-run --unit=pose {AS_USER} /usr/bin/python3 /etc/pose.py"
    ))?;
    node.until("ss -ltn | grep :5001")?;
    let refusal = node.sh("shoal-node mirror --all --address 127.0.0.1:5001 2>&1 || true")?;
    ensure!(refusal.contains("belongs to user 65534"), "{refusal}");
    node.sh("systemctl stop pose; ! grep -rs 5001 /etc/containerd")?;

    node.sh("touch /run/go; sed -i -e '/^listen *=/d' -e '1i listen = \"127.0.0.1:5002\"' /etc/nydus/nydus-p2p.toml")?;
    start_mirror(node, 5002)?;
    node.sh("systemctl stop nydus-p2p")?;
    await_release(node, 4001)?;
    ensure_held(node, 5002)?;

    // containerd would give its credentials to whoever takes the port of a mirror that is off.
    node.sh("shoal-node mirror --all --address 127.0.0.1:5002 --no-containerd; touch /etc/nydus/nydus-p2p.disabled")?;
    node.sh("systemctl restart nydus-p2p-ports")?;
    ensure_held(node, 5002)?;
    node.sh("rm /etc/nydus/nydus-p2p.disabled; shoal-node mirror --off --no-containerd")?;

    // The first is how a mirror moves into a pod. A mirror of an earlier release does the second, and its package the
    // third.
    for (release, undo) in [
        (
            "touch /etc/nydus/nydus-p2p.disabled",
            "rm /etc/nydus/nydus-p2p.disabled",
        ),
        ("rm /var/lib/nydus-p2p/blobs/ports", "true"),
        (
            "mv /usr/local/lib/systemd/system/nydus-p2p-ports.service /root",
            "mv /root/nydus-p2p-ports.service /usr/local/lib/systemd/system; systemctl daemon-reload",
        ),
    ] {
        node.sh(release)?;
        await_release(node, 5002)?;
        node.sh(undo)?;
        start_mirror(node, 5002)?;
        node.sh("systemctl stop nydus-p2p")?;
        ensure_held(node, 5002)?;
    }
    node.sh("shoal-*/install.sh remove")?;
    ensure!(!node.sh(&take(5002))?.is_empty(), "the removal has left the port held");
    Ok(())
}
