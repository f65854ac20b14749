//! Which files a URL gives, and what is said of the others.

use nydus_tests::needs::met;

use super::*;

fn named(names: &[&str]) -> Tree {
    names
        .iter()
        .map(|name| ((*name).to_owned(), Content::of(name)))
        .collect()
}

#[test]
fn parts_without_weights_are_named_and_filters_replace_the_selection() -> Result<()> {
    let mut site = Site::new("selection")?;
    let files = named(&[
        "config.json",
        "model.safetensors",
        "pytorch_model.bin",
        "head.pt",
        "2_Dense/pytorch_model.bin",
    ]);
    site.hub.push("o/m", &files);
    let [node] = site.cluster([""])?;
    for words in [&["get"][..], &["image"], &["cache", "pin"]] {
        let said = node.warnings(&[words, &["hf://o/m"]].concat())?;
        ensure!(
            said.contains(r#"leaves no weights for "2_Dense/", "head.pt";"#),
            "{words:?}: {said}"
        );
    }
    ensure_tree(&node.dir.join("m"), &files[..2])?;
    for (words, expected) in [
        (&["hf://o/m@main--."][..], &files[..]),
        (&["hf://o/m", "--include", "2_Dense/", "--include", "*.pt"], &files[3..]),
        (&["--include", "*.bin", "--exclude", "*/*", "hf://o/m"], &files[2..3]),
    ] {
        let said = node.warnings(&[&["get", "-o", "out"], words].concat())?;
        ensure!(!said.contains("warning"), "{said}");
        ensure_tree(&node.dir.join("out"), expected)?;
        std::fs::remove_dir_all(node.dir.join("out"))?;
    }
    node.run(&["image", "hf://o/m@main--."]).map(drop)
}

#[test]
fn each_pattern_that_matches_nothing_is_named() -> Result<()> {
    let mut site = Site::new("unmatched")?;
    site.hub
        .push("o/m", &named(&["config.json", "m-Q4.gguf", "original/params.json"]));
    let [node] = site.cluster([""])?;
    let filter = [
        "hf://o/m",
        "--include=*.json",
        "--include=*q4*",
        "--exclude=original",
        "--exclude=*.gguf",
    ];
    for words in [&["get"][..], &["image"], &["preheat"], &["cache", "pin"]] {
        let said = node.warnings(&[words, &filter].concat())?;
        ensure!(
            said.contains(r#"--include '*q4*' matches no file; its case differs from that of "m-Q4.gguf""#),
            said
        );
        ensure!(
            said.contains("--exclude 'original' matches no file; write the folder as 'original/'"),
            said
        );
        ensure!(said.matches("matches no file").count() == 2, said);
    }
    Ok(())
}

#[test]
fn branch_may_have_two_dashes_also_in_an_outage() -> Result<()> {
    let mut site = Site::with_offline("dashes")?;
    let other = named(&["b-q4.gguf", "b-q8.gguf"]);
    let commit = site.hub.push("o/m", &other);
    let main = named(&["a-q4.gguf", "a-q8.gguf"]);
    site.hub.push("o/m", &main);
    ["fix--size", "main--new", "main--q4"]
        .iter()
        .for_each(|branch| site.hub.set_branch("o/m", branch, Some(&commit)));
    let [node] = site.cluster([""])?;
    node.refuses(&["get", "hf://o/m@fix--size--q2"], "b-q4.gguf")?;
    for fault in [None, Some(Fault::Down)] {
        site.set(fault);
        for (revision, expected) in [
            ("fix--size", &other[..]),
            ("fix--size--q8", &other[1..]),
            ("main--new", &other),
            ("main--q4", &main[..1]),
        ] {
            node.run(&["get", &format!("hf://o/m@{revision}")])?;
            ensure_tree(&node.dir.join("m"), expected)?;
            std::fs::remove_dir_all(node.dir.join("m"))?;
        }
    }
    Ok(())
}

#[test]
fn odd_entries_fail_no_others() -> Result<()> {
    let mut site = Site::new("odd")?;
    let long = vec!["語".repeat(60); 3].join("/");
    let files = named(&["a/b", "c/d", &long]);
    let all = [files.clone(), named(&["Icon\r", "x\\y"])].concat();
    site.hub.push("o/m", &all);
    all.iter()
        .chain(&named(&["c", "e//f"]))
        .for_each(|(path, content)| site.files.put(&format!("/public/run/{path}"), content));
    ["", "/", "/a", "/a/", "/a_$folder$"]
        .iter()
        .for_each(|marker| site.files.put(&format!("/public/run{marker}"), &Content::of("")));
    let [node, _peer] = site.cluster(["", ""])?;
    for (url, name, left_out) in [("hf://o/m", "m", 2), ("s3://public/run", "run", 4)] {
        node.refuses(&["get", url], &format!("would lack {left_out} files"))?;
        let mut get = vec!["get", url, "--exclude", "Icon?"];
        node.refuses(&get, "would lack")?;
        get.extend(["--exclude", "x?y", "--exclude", "c", "--exclude", "e/"]);
        let said = node.warnings(&get)?;
        ensure!(
            said.contains("left out") && said.contains("Icon") && said.matches('"').count() == 2 * left_out,
            "{said}"
        );
        ensure_tree(&node.dir.join(name), &files)?;
        node.run(&["preheat", url])?;
        node.run(&["get", &format!("{url}/{long}")])?;
    }
    Ok(())
}

/// Returns a mirror of the same hub that knows no other, and has this `weights`.
fn stranger(site: &Site, name: &str, weights: &str) -> Result<Member> {
    let dir = site.scratch.dir(name)?;
    let config = Config::stable_ports()?
        .source("hub", "huggingface", &site.hub.server.url())
        .text(weights);
    let mirror = start_mirror(&dir, config, &[])?;
    Ok(Member {
        environment: Vec::new(),
        host: mirror.listen.clone(),
        mirror,
        dir,
    })
}

#[test]
fn each_command_takes_the_chosen_files_and_lists_them() -> Result<()> {
    let mut site = Site::new("chosen")?;
    let names = ["m-Q4_K_M.gguf", "mmproj-F16.gguf", "m-F16.gguf", "m-Q2_K.gguf"];
    let files: Tree = (1..)
        .zip(names)
        .map(|(seed, name)| (name.to_owned(), Content::noise(seed, MIB)))
        .collect();
    site.hub.push("o/m", &files);
    let [node, _peer] = site.cluster(["", ""])?;
    let filter = [
        "hf://o/m",
        "--include",
        "*Q4_K_M*",
        "--include",
        "*F16*",
        "--exclude",
        "m-F16.gguf",
    ];
    for words in [&["preheat"][..], &["cache", "pin"], &["image"], &["get"]] {
        let said = node.warnings(&[words, &filter].concat())?;
        ensure!(
            said.contains("chosen: 2 files, 2.0 MiB") && said.contains("1.0 MiB  mmproj-F16.gguf"),
            "{said}"
        );
    }
    ensure!(site.hub.sent() < 3 * MIB, "{}", site.hub.sent());
    let said = node.warnings(&["preheat", "hf://o/m@main--f16"])?;
    ensure!(said.contains(" m-F16.gguf") && !said.contains("Q2_K"), "{said}");
    node.refuses(&["image", "hf://o/m", "--include", "*.bin"], "leave no file")?;
    if met(MOUNTS) {
        site.set(Some(Fault::Down));
        node.run(&[&["mount"][..], &filter, &["here"]].concat())?;
        ensure_tree(&node.dir.join("here"), &files[..2])?;
    }
    ensure!(node.run(&["cache", "unpin", "hf://o/m"])?.contains("--files-"));
    Ok(())
}

#[test]
fn printed_name_gives_the_same_files_in_any_cluster() -> Result<()> {
    let site = Site::new("names")?;
    let files = named(&["config.json", "model.safetensors", "pytorch_model.bin"]);
    let commit = site.hub.push("o/m", &files);
    let one = stranger(&site, "one", "weights = ['*.safetensors']")?;
    let plain = stranger(&site, "plain", "")?;
    for (number, (node, words, expected)) in [
        (&one, &["hf://o/m"][..], &files[..2]),
        (&one, &["hf://o/m@main--."], &files[..]),
        (&one, &["hf://o/m", "--exclude", "*.json"], &files[1..]),
        (&plain, &["hf://o/m"], &files[..]),
    ]
    .into_iter()
    .enumerate()
    {
        let name = node.run(&[&["image"], words].concat())?;
        let other = stranger(&site, &format!("other{number}"), "weights = ['*.bin']")?;
        let name = name.replace(&node.host, &other.host);
        let (_, digest) = name.split_once('@').context("a digest")?;
        let again = other.run(&["image", &name])?;
        ensure!(name.contains(&commit) && again.ends_with(digest), "{name} {again}");
        other.run(&["get", &format!("oci://{again}")])?;
        ensure_tree(&other.dir.join("m"), expected)?;
    }
    // Earlier releases left the key's selection out of the name.
    let name = one.run(&["image", "hf://o/m"])?;
    let (_, digest) = name.split_once('@').context("a digest")?;
    ensure!(
        one.get(&format!("/v2/hf/hub/o/m/{commit}/manifests/{digest}"), &[])?
            .status
            == 200
    );
    Ok(())
}

#[test]
fn image_says_beforehand_what_cannot_work() -> Result<()> {
    let mut site = Site::new("beforehand")?;
    site.hub.push("o/large", &model(1, 6 * MIB));
    let many = Vec::from_iter((0..200).map(|number| (format!("{number:03}.bin"), Content::noise(number, 99))));
    site.hub.push("o/many", &many);
    let [node] = site.cluster(["quota = '4MiB'"])?;
    node.refuses(
        &["image", "hf://o/many", "--include", "*[02468].bin"],
        "choose whole folders",
    )?;
    node.refuses(
        &["image", &format!("hf://o/large@{}", "a".repeat(40))],
        "no longer has this commit",
    )?;
    let said = node.warnings(&["image", "hf://o/large"])?;
    ensure!(
        said.contains("has room for 3.6 MiB") && said.contains("`quota`"),
        "{said}"
    );
    Ok(())
}
