//! `nydusify copy`, and errors of registry logins.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use nydus_tests::image;
use nydus_tests::image::converted::Converted;
use nydus_tests::needs::{Need, met};
use nydus_tests::process::{run, shoal};
use nydus_tests::registry::Registry;
use nydus_tests::registry::auth_proxy::Front;
use nydus_tests::registry::authority::Authority;

use super::{Bed, NEEDS};

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_is_the_same_image_with_everything_that_it_needs() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let bed = Bed::new("copy").await?;
    bed.convert("ref", &["--oci-ref"])?;
    let made = bed.client.manifest("ref", "nydus").await?;
    let other = Registry::start(&bed.scratch.dir("other")?)?;
    let archive = bed.scratch.path().join("copy.tar");
    let copy = |from: String, to: String| -> Result<String> {
        let mut command = Command::new(shoal("nydusify")?);
        command.args(["copy", "--source", &from, "--target", &to]);
        run(command.arg("--work-dir").arg(bed.scratch.path().join("work")))
    };
    copy(format!("{}/ref:nydus", bed.registry.host), format!("file://{}", archive.display()))?;
    copy(format!("file://{}", archive.display()), format!("{}/far:copied", other.host))?;
    let client = image::client(&other.host)?;
    ensure!(client.manifest("far", "copied").await?.digest == made.digest, "the copy is another image");
    // The copy includes the referenced layers.
    Converted::pull(&client, "far", "copied", &bed.scratch.dir("pulled")?).await?;
    // Converting a nydus image copies it.
    let mut convert = Command::new(shoal("nydusify")?);
    convert.args(["convert", "--source", &format!("{}/ref:nydus", bed.registry.host)]);
    convert.args(["--target", &format!("{}/near:passed", other.host)]);
    run(convert.arg("--work-dir").arg(bed.scratch.path().join("work")))?;
    ensure!(client.manifest("near", "passed").await?.digest == made.digest, "a nydus image was changed");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_login_that_fails_is_explained() -> Result<()> {
    if !met(NEEDS) || !met(&[Need::Program("openssl")]) {
        return Ok(());
    }
    let bed = Bed::new("login").await?;
    let authority = Authority::make(&bed.scratch.dir("authority")?)?;
    let front = Front::start(&bed.registry.host, &authority).await?;
    let docker = bed.scratch.dir("docker")?;
    let config = docker.join("config.json");
    let refused = || -> Result<String> {
        let mut command = Command::new(shoal("nydusify")?);
        command.args(["convert", "--source", &format!("{}/app:1", front.host), "--target", "localhost:1/x:1"]);
        command.arg("--work-dir").arg(bed.scratch.path().join("work"));
        command.env("DOCKER_CONFIG", &docker).env("SSL_CERT_FILE", authority.ca());
        Ok(format!("{:#}", run(&mut command).err().context("it was let in")?))
    };
    let says = |said: &str, words: &[&str]| -> Result<()> {
        for word in words {
            ensure!(said.contains(word), "`{word}` is not in: {said}");
        }
        Ok(())
    };
    says(&refused()?, &["no Docker configuration", &format!("docker login {}", front.host), "401"])?;
    std::fs::write(&config, "{}")?;
    says(&refused()?, &["has no entry", &config.display().to_string(), "docker login", "401"])?;
    std::fs::write(&config, front.docker_config().replace("\"auth\":\"", "\"auth\":\"eDp5\", \"was\":\""))?;
    says(&refused()?, &[&format!("used entry `{}`", front.host), &config.display().to_string(), "/token", "401"])?;
    Ok(())
}
