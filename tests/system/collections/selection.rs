//! Which files a URL gives, and what is said of the others.

use super::*;

fn named(names: &[&str]) -> Tree {
    names.iter().map(|name| ((*name).to_owned(), Content::of(name))).collect()
}

#[test]
fn parts_without_weights_are_named_and_filters_replace_the_selection() -> Result<()> {
    let mut site = Site::new("selection")?;
    let files =
        named(&["config.json", "model.safetensors", "pytorch_model.bin", "head.pt", "2_Dense/pytorch_model.bin"]);
    site.hub.push("o/m", &files);
    let [node] = site.cluster([""])?;
    for words in [&["get"][..], &["image"], &["cache", "pin"]] {
        let said = node.warnings(&[words, &["hf://o/m"]].concat())?;
        ensure!(said.contains(r#"leaves no weights for "2_Dense/", "head.pt";"#), "{words:?}: {said}");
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
fn branch_may_have_two_dashes_also_in_an_outage() -> Result<()> {
    let mut site = Site::new("dashes")?;
    let other = named(&["b-q4.gguf", "b-q8.gguf"]);
    let commit = site.hub.push("o/m", &other);
    let main = named(&["a-q4.gguf", "a-q8.gguf"]);
    site.hub.push("o/m", &main);
    ["fix--size", "main--new", "main--q4"].iter().for_each(|branch| site.hub.set_branch("o/m", branch, Some(&commit)));
    let [node] = site.cluster([""])?;
    node.refuses(&["get", "hf://o/m@fix--size--q2"], "b-q4.gguf")?;
    for fault in [None, Some(Fault::Down)] {
        site.set(fault);
        for (revision, expected) in
            [("fix--size", &other[..]), ("fix--size--q8", &other[1..]), ("main--new", &other), ("main--q4", &main[..1])]
        {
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
        let said = node.warnings(&["get", url])?;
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
