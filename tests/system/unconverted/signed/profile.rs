//! `nydusify profile`: a startup profile travels with a converted image, or with a signed index.

use std::process::Command;

use nydus_rafs::{Bootstrap, profile};
use nydus_test_support::registry::descriptor;
use nydus_tests::image::rawtar::symlink;
use nydus_tests::process::{bin, nydusify};
use nydus_tests::scratch::only_file;

use super::*;

const HOT: u64 = 3 * MIB;
/// No prediction finds these names.
const READS: &str = "cat /h*t /lib*/*.dat >/dev/null";

/// Pushes `app:TAG`. Each version has other bytes in all three files, and the library has the version in its name.
async fn push(site: &Site, version: u64, config: Value) -> Result<String> {
    let library = Layer::of(&[
        file(format!("lib{version}.0/a.dat"), format!("version {version}")),
        symlink("linked", format!("../lib{version}.0")),
        file("etc/passwd", "root:x:0:0::/:/bin/sh\napp:x:12:34::/:/bin/sh\n"),
        file("etc/group", "video:x:44:other,app\naudio:x:45:apps\n"),
    ])?;
    let layers = [
        shell()?,
        noise("hot", version, HOT)?,
        library,
        noise("cold", 10 + version, 3 * HOT)?,
    ];
    image::push(&client(site)?, "app", &version.to_string(), &layers, config).await?;
    Ok(format!("{}/app:{version}", site.link.host))
}

fn reading() -> Value {
    json!({"Cmd": ["/bin/sh", "-c", READS], "Env": ["PATH=/bin"]})
}

fn convert(site: &Site, image: &str, flags: &[&str]) -> Result<String> {
    let target = format!("{image}-nydus");
    run(nydusify("convert", image, &target, &site.scratch.dir("work")?)?.args(flags))?;
    Ok(target)
}

/// Runs `nydusify profile`, and returns its log. Whatever happens, it leaves nothing behind.
fn attach(site: &Site, image: &str, flags: &[&str]) -> Result<String> {
    let work = site.scratch.dir("profile")?;
    let mut command = Command::new(bin("nydusify")?);
    let output = command
        .env("TMPDIR", &work)
        .args(["profile", image, "--work-dir"])
        .arg(&work)
        .args(flags)
        .output()?;
    let log = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(std::fs::read_dir(&work)?.count(), 0, "{log}");
    ensure!(output.status.success(), log);
    Ok(log)
}

fn refusal(site: &Site, image: &str, flags: &[&str]) -> String {
    attach(site, image, flags).expect_err("it must be refused").to_string()
}

/// Pulls an image on a new node, and returns the files in its profile once that is prefetched.
async fn prefetched(site: &Site, name: &str, image: &str, setup: &Setup) -> Result<Vec<String>> {
    let node = lone(site, name, setup)?;
    let before = site.link.traffic();
    node.cri().await?.pull(image).await?;
    output(&node, image, "true")?;
    until(&node, || Ok((site.link.traffic() - before).bytes > HOT))?;
    let path = &only_file(&node.dir, |path, _| path.ends_with(profile::FILE_NAME))?;
    let ranks = profile::ranks(profile::decode(&std::fs::read(path)?).context("an invalid profile")?);
    let mut files = Vec::new();
    profile::visit_files(
        &Bootstrap::open(std::fs::read(path.with_file_name("image.boot"))?)?,
        |file| {
            files.extend(
                file.ranked(&ranks)
                    .map(|(rank, _)| (rank, file.path.display().to_string())),
            );
        },
    )?;
    files.sort();
    let is_data = |path: &String| !path.starts_with("/bin/") && !path.starts_with("/etc/");
    Ok(files.into_iter().map(|(_, path)| path).filter(is_data).collect())
}

async fn manifest(site: &Site, tag: &str) -> Result<Value> {
    Ok(serde_json::from_slice(
        &client(site)?.manifest("app", tag).await?.bytes,
    )?)
}

#[tokio::test(flavor = "multi_thread")]
async fn converted_image_brings_its_profile_and_passes_it_on() -> Result<()> {
    let Some(site) = Site::new("profile")? else {
        return Ok(());
    };
    let setup = trusting(&site, &[]);
    let old = convert(&site, &push(&site, 1, reading()).await?, &[])?;
    let new = convert(&site, &push(&site, 2, reading()).await?, &["--merge-platform"])?;
    ensure!(refusal(&site, &new, &["--from-image", &old]).contains("it has none"));

    let before = manifest(&site, "1-nydus").await?;
    ensure!(attach(&site, &old, &[])?.contains("has a startup profile"));
    let after = manifest(&site, "1-nydus").await?;
    let [before, after] = [&before, &after].map(|it| it["layers"].as_array().and_then(|it| it.split_last()).unwrap());
    ensure!(before.1 == after.1 && before.0["annotations"] == after.0["annotations"] && before.0 != after.0);
    assert_eq!(prefetched(&site, "a", &old, &setup).await?, ["/hot", "/lib1.0/a.dat"]);
    run(Command::new(bin("nydusify")?)
        .args(["check", "--target", &old, "--work-dir"])
        .arg(site.scratch.dir("work")?))?;

    let index = manifest(&site, "2-nydus").await?;
    let traffic = site.link.traffic();
    attach(&site, &new, &["--from-image", &old, "--tag", "next"])?;
    ensure!((site.link.traffic() - traffic).bytes < MIB / 4 && manifest(&site, "2-nydus").await? == index);
    let next = manifest(&site, "next").await?;
    ensure!(
        next["manifests"][0] == index["manifests"][0],
        "the original stays in the index: {next}"
    );
    let tagged = new.replace("2-nydus", "next");
    let detecting = Setup {
        experimental: vec!["enable_index_detect"],
        ..setup
    };
    assert_eq!(
        prefetched(&site, "b", &tagged, &detecting).await?,
        ["/hot", "/lib2.0/a.dat"]
    );
    attach(&site, &tagged, &["--from-image", &old])?;
    ensure!(manifest(&site, "next").await? == next, "a repetition changes nothing");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn signed_index_brings_a_profile_and_passes_it_on() -> Result<()> {
    let Some(site) = Site::new("profile-signed")? else {
        return Ok(());
    };
    let [other, key] = [key(&site, "other")?, key(&site, "key")?];
    // Only the first key's artifact is looked for by its tag, and the referrers list all revisions.
    let setup = trusting(&site, &[&other, &key]);
    let private = key.private.to_str().unwrap();
    let [old, new] = [push(&site, 1, reading()).await?, push(&site, 2, reading()).await?];
    let before = manifest(&site, "1").await?;
    ensure!(refusal(&site, &old, &[]).contains("give --key"));

    key.index(&old)?;
    attach(&site, &old, &["--key", private, "--", "/bin/cat", "/lib1.0/a.dat"])?;
    attach(&site, &old, &["--key", private])?;
    ensure!(key.index(&old)?.contains("was indexed already") && manifest(&site, "1").await? == before);
    assert_eq!(prefetched(&site, "a", &old, &setup).await?, ["/hot", "/lib1.0/a.dat"]);

    attach(&site, &new, &["--key", private, "--from-image", &old])?;
    assert_eq!(prefetched(&site, "b", &new, &setup).await?, ["/hot", "/lib2.0/a.dat"]);

    delete_blob(
        &site,
        "app",
        blobs(&artifact(&client(&site)?, "app", "2").await?.1, "profile")[0],
    )?;
    let late = lone(&site, "late", &setup)?;
    late.cri().await?.pull(&new).await?;
    let log = late.snapshotter.log();
    ensure!(log.contains(LAZY) && log.contains("without its startup profile"), log);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn profile_is_taken_from_a_node_whose_container_still_runs() -> Result<()> {
    let Some(site) = Site::new("profile-node")? else {
        return Ok(());
    };
    let setup = trusting(&site, &[]);
    let image = convert(&site, &push(&site, 1, reading()).await?, &[])?;
    let node = lone(&site, "gpu", &setup)?;
    node.cri().await?.pull(&image).await?;
    let export = || {
        run(Command::new(bin("nydusctl")?)
            .args(["profile", &image, "--root"])
            .arg(node.dir.join("snap")))
    };
    ensure!(export().is_err_and(|error| error.to_string().contains("run a container of it")));
    read(&node, &start(&node, &image)?.replace("/data", "/hot"))?;
    let list = site.scratch.path().join("list.json");
    std::fs::write(&list, export()?)?;
    attach(&site, &image, &["--from-file", list.to_str().unwrap()])?;
    assert_eq!(prefetched(&site, "next", &image, &setup).await?, ["/hot"]);

    std::fs::write(&list, "/linked/a.dat\n/absent\n/hot\n")?;
    let log = attach(&site, &image, &["--from-file", list.to_str().unwrap()])?;
    ensure!(
        log.contains("lacks 1 of the listed paths") && log.contains("/absent"),
        log
    );
    assert_eq!(
        prefetched(&site, "listed", &image, &setup).await?,
        ["/lib1.0/a.dat", "/hot"]
    );
    std::fs::write(&list, "/absent\n")?;
    ensure!(refusal(&site, &image, &["--from-file", list.to_str().unwrap()]).contains("none of the files"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn recording_runs_as_configured_and_attaches_no_failed_start() -> Result<()> {
    let Some(site) = Site::new("profile-server")? else {
        return Ok(());
    };
    let config = json!({"User": "app", "WorkingDir": "/lib1.0", "Env": ["PATH=/bin", "A=image", "B=image"]});
    let image = convert(&site, &push(&site, 1, config).await?, &[])?;
    let before = manifest(&site, "1-nydus").await?;
    ensure!(refusal(&site, &image, &[]).contains("it has no command"));
    ensure!(refusal(&site, &image, &["--", "sh", "-c", "cat /hot >/dev/null; exit 3"]).contains("--from-node"));
    ensure!(refusal(&site, &image, &["--until", "never", "--", "true"]).contains("without printing"));
    ensure!(refusal(&site, &image, &["--runtime", "/absent", "--", "true"]).contains("--runtime"));
    ensure!(manifest(&site, "1-nydus").await? == before);

    let volume = format!("{}/Cargo.toml:/given:ro", env!("CARGO_MANIFEST_DIR"));
    let server = "test -s /given && echo $(id -u) $(id -G) $PWD $A $B; printf LISTEN; echo ING; sleep 600";
    let flags = [
        "--until",
        "LISTENING",
        "--env",
        "B=flag",
        "--volume",
        &volume,
        "--",
        "sh",
        "-c",
        server,
    ];
    let log = attach(&site, &image, &flags)?;
    ensure!(
        log.contains("12 34 44 /lib1.0 image flag\n") && manifest(&site, "1-nydus").await? != before,
        log
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_recording_leaves_no_container_and_no_mount() -> Result<()> {
    let Some(site) = Site::new("profile-killed")? else {
        return Ok(());
    };
    let image = convert(&site, &push(&site, 1, reading()).await?, &[])?;
    let [work, temporary, shared] = ["profile", "temporary", "shared"].map(|name| site.scratch.dir(name).unwrap());
    let mut command = Command::new(bin("nydusify")?);
    command
        .env("TMPDIR", &temporary)
        .args(["profile", &image, "--work-dir"])
        .arg(work);
    // The pipe has a writer for as long as the container lives.
    let pipe = shared.join("pipe");
    run(Command::new("mkfifo").arg(&pipe))?;
    command.arg("--volume").arg(format!("{}:/shared", shared.display()));
    let mut nydusify = command
        .args(["--until", "never", "--", "sh", "-c", "sleep 600 >/shared/pipe"])
        .spawn()?;
    let mut reader = Command::new("cat").arg(&pipe).spawn()?;
    let opened = || std::fs::read_link(format!("/proc/{}/fd/3", reader.id())).is_ok_and(|path| path == pipe);
    wait::until("the container", opened)?;
    nydusify.kill()?;
    nydusify.wait()?;
    wait::until("the end of the container", || reader.try_wait().unwrap().is_some())?;
    wait::until("the end of its mounts", || {
        std::fs::read_dir(&temporary).unwrap().next().is_none()
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn platforms_that_are_profiled_at_once_keep_both_profiles() -> Result<()> {
    let Some(site) = Site::new("profile-platforms")? else {
        return Ok(());
    };
    let client = client(&site)?;
    let mut entries = Vec::new();
    for (version, architecture) in [(1, "amd64"), (2, "arm64")] {
        convert(&site, &push(&site, version, reading()).await?, &[])?;
        let one = client.manifest("app", &format!("{version}-nydus")).await?;
        let platform = json!({"os": "linux", "architecture": architecture});
        entries.push(
            json!({"mediaType": one.media_type, "digest": one.digest, "size": one.bytes.len(), "platform": platform}),
        );
    }
    let index = json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": entries});
    client
        .put_manifest("app", "both", INDEX, index.to_string().into())
        .await?;
    let list = site.scratch.path().join("list");
    std::fs::write(&list, "/hot")?;
    let start = |platform| {
        let mut command = Command::new(bin("nydusify")?);
        command.args([
            "profile",
            &format!("{}/app:both", site.link.host),
            "--platform",
            platform,
            "--from-file",
        ]);
        anyhow::Ok(
            command
                .arg(&list)
                .arg("--work-dir")
                .arg(site.scratch.dir(platform)?)
                .spawn()?,
        )
    };
    for mut running in [start("amd64")?, start("arm64")?] {
        ensure!(running.wait()?.success());
    }
    let after = manifest(&site, "both").await?;
    ensure!(
        (0..2).all(|at| after["manifests"][at]["digest"] != index["manifests"][at]["digest"]),
        "{after}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn recorded_container_is_like_that_of_an_engine() -> Result<()> {
    const CHECKS: &str = r#"set -ex
        busybox httpd -p 80
        busybox grep -q 2147483647 /proc/sys/net/ipv4/ping_group_range
        busybox grep -q "HOSTNAME=$(cat /etc/hostname)" /proc/1/environ
        busybox grep -q nameserver /etc/resolv.conf
        busybox grep -q ' /etc/hosts [a-z]* rw' /proc/mounts
        busybox grep -q '^Groups:.34 44' /proc/self/status
        test "$(ulimit -n)" = "$(ulimit -Hn)"
        test -d /var/state -a -s /lib1.0/a.dat -a -s /outer/inner -a -z "$UNSET"
        echo logged >/dev/stdout"#;
    let Some(site) = Site::new("profile-engine")? else {
        return Ok(());
    };
    let config = json!({
        "User": "app",
        "Entrypoint": [""],
        "Cmd": ["sh", "-c", CHECKS],
        "Env": ["PATH=/bin", "UNSET=1", "UNSET"],
        "Volumes": {"/var/state": {}, "/lib1.0": {}},
    });
    let image = convert(&site, &push(&site, 1, config).await?, &[])?;
    let mut command = Command::new("prlimit");
    command
        .arg("--nofile=512:")
        .arg(bin("nydusify")?)
        .args(["profile", &image]);
    command.arg(format!(
        "--volume={}/Cargo.toml:/outer/inner:ro",
        env!("CARGO_MANIFEST_DIR")
    ));
    command.arg(format!("--volume={}:/outer", site.scratch.dir("outer")?.display()));
    run(command.arg("--work-dir").arg(site.scratch.dir("profile")?)).map(drop)
}

/// Attaches a signed profile that lists `/hot`, and returns the log.
fn attach_signed(site: &Site, image: &str, key: &Key, flags: &[&str]) -> Result<String> {
    let list = site.scratch.path().join("list");
    std::fs::write(&list, "/hot")?;
    let source = [
        "--key",
        key.private.to_str().unwrap(),
        "--from-file",
        list.to_str().unwrap(),
    ];
    attach(site, image, &[&source, flags].concat())
}

/// Runs a command of `nydusify` with a source and a target, and returns its log.
fn log_of(site: &Site, verb: &str, source: &str, target: &str, flags: &[&str]) -> Result<String> {
    let output = nydusify(verb, source, target, &site.scratch.dir("work")?)?
        .args(flags)
        .output()?;
    let log = String::from_utf8_lossy(&output.stderr).into_owned();
    ensure!(output.status.success(), log);
    Ok(log)
}

#[tokio::test(flavor = "multi_thread")]
async fn new_key_takes_the_profile_over() -> Result<()> {
    let Some(site) = Site::new("profile-keys")? else {
        return Ok(());
    };
    let image = push(&site, 1, reading()).await?;
    let early = key(&site, "early")?;
    early.index(&image)?;
    attach_signed(&site, &image, &key(&site, "old")?, &[])?;
    attach(
        &site,
        &image,
        &["--key", early.private.to_str().unwrap(), "--from-image", &image],
    )?;

    let new = key(&site, "new")?;
    new.index(&image)?;
    assert_eq!(
        prefetched(&site, "a", &image, &trusting(&site, &[&new])).await?,
        ["/hot"]
    );

    let (_, latest) = artifact(&client(&site)?, "app", "1").await?;
    delete_blob(&site, "app", blobs(&latest, "profile")[0])?;
    let log = key(&site, "late")?.index(&image)?;
    ensure!(log.contains("no startup profile of another key is taken over"), log);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn conversion_keeps_a_profile_or_names_the_command_that_restores_it() -> Result<()> {
    let Some(site) = Site::new("profile-lost")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let image = push(&site, 1, reading()).await?;
    let converted = format!("{image}-nydus");
    let plain = format!("{image}-plain");
    let follow_advice = |log: String| {
        let command = log
            .rsplit('`')
            .find_map(|part| part.strip_prefix("nydusify profile "))
            .context(log.clone())?;
        let command = command.replace("FILE", key.private.to_str().unwrap());
        let words = Vec::from_iter(command.split(' '));
        attach(&site, words[0], &words[1..])
    };
    key.index(&image)?;
    let log = log_of(&site, "convert", &image, &converted, &[])?;
    ensure!(!log.contains("startup profile"), log);

    attach_signed(&site, &image, &key, &[])?;
    follow_advice(log_of(&site, "convert", &image, &converted, &[])?)?;
    let profiled = client(&site)?.manifest("app", "1-nydus").await?;
    let log = log_of(&site, "convert", &image, &converted, &[])?;
    ensure!(!log.contains("startup profile"), log);
    assert_eq!(client(&site)?.manifest("app", "1-nydus").await?.bytes, profiled.bytes);
    assert_eq!(
        prefetched(&site, "again", &converted, &trusting(&site, &[])).await?,
        ["/hot"]
    );
    let log = log_of(&site, "convert", &image, &converted, &["--chunk-size", "0x80000"])?;
    ensure!(log.contains("it had other chunks"), log);
    follow_advice(log)?;
    follow_advice(log_of(&site, "convert", &converted, &plain, &["--reverse"])?)?;
    assert_eq!(
        prefetched(&site, "a", &plain, &trusting(&site, &[&key])).await?,
        ["/hot"]
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn conversion_of_several_platforms_keeps_its_digest_or_names_the_profile_of_each() -> Result<()> {
    let Some(site) = Site::new("profile-repeated")? else {
        return Ok(());
    };
    let client = client(&site)?;
    let publish = async |versions: [u64; 2]| {
        let mut entries = Vec::new();
        for (version, architecture) in versions.into_iter().zip(["amd64", "arm64"]) {
            push(&site, version, reading()).await?;
            let one = client.manifest("app", &version.to_string()).await?;
            let platform = json!({"os": "linux", "architecture": architecture});
            entries.push(json!({"mediaType": one.media_type, "digest": one.digest, "size": one.bytes.len(), "platform": platform}));
        }
        let index = json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": entries});
        client
            .put_manifest("app", "both", INDEX, index.to_string().into())
            .await?;
        anyhow::Ok(())
    };
    let image = format!("{}/app:both", site.link.host);
    let converted = format!("{image}-nydus");
    let repeat = || log_of(&site, "convert", &image, &converted, &["--all-platforms"]);
    let list = site.scratch.path().join("list");
    std::fs::write(&list, "/hot")?;

    publish([1, 2]).await?;
    repeat()?;
    attach(
        &site,
        &converted,
        &["--platform", "arm64", "--from-file", list.to_str().unwrap()],
    )?;
    let profiled = client.manifest("app", "both-nydus").await?;
    repeat()?;
    assert_eq!(client.manifest("app", "both-nydus").await?.bytes, profiled.bytes);

    publish([3, 4]).await?;
    let log = repeat()?;
    let earlier = format!("{}/app@{}", site.link.host, profiled.digest);
    let advice = format!("`nydusify profile {converted} --from-image {earlier} --platform linux/arm64`");
    ensure!(log.contains(&advice) && log.matches("--from-image").count() == 1, log);
    attach(
        &site,
        &converted,
        &["--from-image", &earlier, "--platform", "linux/arm64"],
    )?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn other_platforms_are_indexed_or_named() -> Result<()> {
    let Some(site) = Site::new("profile-others")? else {
        return Ok(());
    };
    let client = client(&site)?;
    let mut entries = Vec::new();
    for architecture in ["amd64", "arm64"] {
        image::push(
            &client,
            "app",
            architecture,
            &[Layer::of(&[file("hot", architecture)])?],
            json!({}),
        )
        .await?;
        let mut entry = descriptor(MANIFEST, &client.manifest("app", architecture).await?.bytes);
        entry["platform"] = json!({"os": "linux", "architecture": architecture});
        entries.push(entry);
    }
    let index = json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": entries});
    client
        .put_manifest("app", "both", INDEX, index.to_string().into())
        .await?;
    let image = format!("{}/app:both", site.link.host);
    let log = attach_signed(&site, &image, &key(&site, "one")?, &["--platform=linux/amd64"])?;
    ensure!(log.contains("no signed index for linux/arm64"), log);
    let log = log_of(
        &site,
        "copy",
        &image,
        &image.replace("app:", "copy:"),
        &["--all-platforms"],
    )?;
    ensure!(log.contains("startup profile") && log.contains("--referrers"), log);

    let key = key(&site, "all")?;
    attach_signed(&site, &image, &key, &[])?;
    let log = key.index(&image)?;
    ensure!(log.matches("was indexed already").count() == 2, log);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn prefetch_pattern_that_matches_nothing_is_named() -> Result<()> {
    let Some(site) = Site::new("prefetch-unmatched")? else {
        return Ok(());
    };
    let image = site.push("app", &[Layer::of(&[file("lib/a", "a")])?]).await?;
    for (pattern, is_named) in [("/lib", false), ("/lib/*", true)] {
        let log = log_of(
            &site,
            "convert",
            &image,
            &format!("{image}-nydus"),
            &["--prefetch-dir", pattern],
        )?;
        ensure!(log.contains("prefetch pattern matches nothing") == is_named, log);
    }
    Ok(())
}
