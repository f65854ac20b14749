//! `nydusify copy`, and errors of registry logins.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use nydus_test_support::authority::Authority;
use nydus_tests::image;
use nydus_tests::image::converted::Converted;
use nydus_tests::needs::{Need, met};
use nydus_tests::process::{nydusify, run};
use nydus_tests::registry::Registry;
use nydus_tests::registry::auth_proxy::AuthProxy;

use super::{Fixture, NEEDS};

#[tokio::test(flavor = "multi_thread")]
async fn copy_keeps_digest_and_referenced_layers() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let fixture = Fixture::new("copy").await?;
    fixture.convert("ref", &["--oci-ref"])?;
    let made = fixture.client.manifest("ref", "nydus").await?;
    let other = Registry::start(&fixture.scratch.dir("other")?)?;
    let archive = fixture.scratch.path().join("copy.tar");
    let work = fixture.scratch.path().join("work");
    let copy = |from: String, to: String| run(&mut nydusify("copy", &from, &to, &work)?);
    copy(
        format!("{}/ref:nydus", fixture.registry.host),
        format!("file://{}", archive.display()),
    )?;
    copy(
        format!("file://{}", archive.display()),
        format!("{}/far:copied", other.host),
    )?;
    let refusal = copy(archive.display().to_string(), format!("{}/far:bare", other.host))
        .err()
        .context("no error")?;
    ensure!(
        format!("{refusal:#}").contains(&format!("write `file://{}`", archive.display())),
        "{refusal:#}"
    );
    let client = image::client(&other.host)?;
    ensure!(
        client.manifest("far", "copied").await?.digest == made.digest,
        "the copy has another digest"
    );
    // The copy includes the referenced layers.
    Converted::pull(&client, "far", "copied", &fixture.scratch.dir("pulled")?).await?;
    // Converting a nydus image copies it.
    let target = format!("{}/near:passed", other.host);
    run(&mut nydusify(
        "convert",
        &format!("{}/ref:nydus", fixture.registry.host),
        &target,
        &work,
    )?)?;
    ensure!(
        client.manifest("near", "passed").await?.digest == made.digest,
        "a nydus image was changed"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn referenced_layers_survive_collection_and_skopeo() -> Result<()> {
    if !met(NEEDS) || !met(&[Need::Program("skopeo")]) {
        return Ok(());
    }
    let fixture = Fixture::new("collection").await?;
    let other = Registry::start(&fixture.scratch.dir("other")?)?;
    let source = format!("{}/app:1", fixture.registry.host);
    let target = format!("{}/ref:nydus", other.host);
    run(nydusify("convert", &source, &target, &fixture.scratch.path().join("work"))?.arg("--oci-ref"))?;
    other.collect_garbage()?;
    let mut skopeo = Command::new("skopeo");
    skopeo.args([
        "--insecure-policy",
        "copy",
        "--src-tls-verify=false",
        "--dest-tls-verify=false",
    ]);
    run(skopeo
        .arg(format!("docker://{target}"))
        .arg(format!("docker://{}/carried:nydus", fixture.registry.host)))?;
    fixture.check("carried", Some("app:1")).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn logins_of_podman_and_skopeo_are_read() -> Result<()> {
    if !met(NEEDS) || !met(&[Need::Program("openssl")]) {
        return Ok(());
    }
    let fixture = Fixture::new("podman").await?;
    let authority = Authority::generate(&fixture.scratch.dir("authority")?)?;
    let proxy = AuthProxy::start(&fixture.registry.host, &authority).await?;
    let docker = fixture.scratch.dir("docker")?;
    std::fs::write(docker.join("config.json"), "{}")?;
    let file = fixture.scratch.dir("containers")?.join("auth.json");
    std::fs::write(&file, proxy.docker_config())?;
    let source = format!("{}/app:1", proxy.host);
    let target = format!("{}/app:nydus", fixture.registry.host);
    for (variable, value) in [
        ("REGISTRY_AUTH_FILE", file.as_path()),
        ("XDG_RUNTIME_DIR", fixture.scratch.path()),
        ("XDG_CONFIG_HOME", fixture.scratch.path()),
    ] {
        let mut command = nydusify("convert", &source, &target, &fixture.scratch.path().join("work"))?;
        command
            .env("DOCKER_CONFIG", &docker)
            .env("SSL_CERT_FILE", authority.ca());
        ensure!(run(&mut command).is_err(), "the image needs no login");
        run(command.env(variable, value)).context(variable)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_login_is_explained() -> Result<()> {
    if !met(NEEDS) || !met(&[Need::Program("openssl")]) {
        return Ok(());
    }
    let fixture = Fixture::new("login").await?;
    let authority = Authority::generate(&fixture.scratch.dir("authority")?)?;
    let proxy = AuthProxy::start(&fixture.registry.host, &authority).await?;
    let docker = fixture.scratch.dir("docker")?;
    let config = docker.join("config.json");
    let refused = || -> Result<String> {
        let source = format!("{}/app:1", proxy.host);
        let mut command = nydusify(
            "convert",
            &source,
            "localhost:1/x:1",
            &fixture.scratch.path().join("work"),
        )?;
        command
            .env("DOCKER_CONFIG", &docker)
            .env("SSL_CERT_FILE", authority.ca());
        Ok(format!("{:#}", run(&mut command).err().context("the login succeeded")?))
    };
    let contains_all = |output: &str, words: &[&str]| -> Result<()> {
        for word in words {
            ensure!(output.contains(word), "`{word}` is not in: {output}");
        }
        Ok(())
    };
    contains_all(
        &refused()?,
        &[
            "no Docker configuration",
            &format!("docker login {}", proxy.host),
            "401",
        ],
    )?;
    std::fs::write(&config, "{}")?;
    contains_all(
        &refused()?,
        &["has no entry", &config.display().to_string(), "docker login", "401"],
    )?;
    std::fs::write(
        &config,
        proxy
            .docker_config()
            .replace("\"auth\":\"", "\"auth\":\"eDp5\", \"was\":\""),
    )?;
    contains_all(
        &refused()?,
        &[
            &format!("used entry `{}`", proxy.host),
            &config.display().to_string(),
            "/token",
            "401",
        ],
    )?;
    Ok(())
}
