//! A pinned or preheated model loads while its hub is down.

use nydus_test_support::sources::clients::{User, installed};

use super::*;

fn bert(seed: u64) -> Tree {
    let mut files = model(seed, 2 * MIB);
    files[1].1 = Content::of(format!(r#"{{"model_type": "bert", "vocab_size": {seed}}}"#));
    files.push((
        "vocab.txt".into(),
        Content::of("[PAD]\n[UNK]\n[CLS]\n[SEP]\n[MASK]\nshoal\n"),
    ));
    files
}

fn ensure_loads(node: &Member, client: &str, commit: &str, files: &Tree) -> Result<()> {
    let user = User::new()?;
    let words = [
        &format!("{client}/bin/python"),
        "-c",
        include_str!("outage_client.py"),
        commit,
        client,
    ];
    user.run(&words, &[("HF_ENDPOINT", &format!("http://{}/hf/hub", node.host))])?;
    ensure_tree(&user.home.path().join("model"), files)
}

#[test]
fn pinned_model_loads_with_each_client_after_a_prune_and_a_restart() -> Result<()> {
    if !installed() {
        return Ok(());
    }
    let mut site = Site::new("outage-pin")?;
    let [mut node] = site.cluster([""])?;
    site.hub.push("o/m", &bert(1));
    ensure!(node.get("/hf/hub/o/m/resolve/main/model.safetensors", &[])?.status == 200);
    let commit = site.hub.push("o/m", &bert(2));
    node.run(&["cache", "pin", "hf://o/m"])?;
    site.set(Some(Fault::Down));
    node.refuses(&["cache", "prune", "--to", "0"], "not everything could be freed")?;
    node.mirror.stop()?;
    node.restart()?;
    ["current", "old"]
        .iter()
        .try_for_each(|client| ensure_loads(&node, client, &commit, &bert(2)))
}

#[test]
fn preheated_model_loads_on_nodes_that_knew_an_older_commit_or_none() -> Result<()> {
    if !installed() {
        return Ok(());
    }
    let mut site = Site::with_offline("outage-preheat")?;
    let [leader, earlier, new] = site.cluster(["", "", ""])?;
    site.hub.push("o/m", &bert(1));
    ensure!(earlier.get("/hf/hub/o/m/resolve/main/config.json", &[])?.status == 200);
    let commit = site.hub.push("o/m", &bert(2));
    leader.run(&["preheat", "hf://o/m"])?;
    site.set(Some(Fault::Down));
    [earlier, new]
        .iter()
        .try_for_each(|node| ensure_loads(node, "old", &commit, &bert(2)))
}
