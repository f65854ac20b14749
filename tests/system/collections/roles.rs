//! `s3://` without a stored key: a command's own role, and the role that the mirror lends.

use std::process::Stdio;
use std::time::Duration;

use nydus_test_support::stores::bucket::{Bucket, NAME, REGION};
use nydus_test_support::stores::roles::{ROLE, Roles, TOKEN};

use super::*;

struct Cloud {
    bucket: Bucket,
    roles: Roles,
    node: Member,
    _scratch: Scratch,
}

impl Cloud {
    /// The mirror has the machine's role, and lends it if `lend` says so.
    fn start(purpose: &str, lend: &str) -> Result<Self> {
        let scratch = Scratch::new(purpose)?;
        let bucket = Bucket::start("s3")?;
        bucket.put("small", "weights");
        let roles = Roles::start(&bucket, Duration::from_secs(3600))?;
        let config = Config::stable_ports()?
            .source("b", "files", &format!("{}/{NAME}/", bucket.server.url()))
            .text(lend);
        let dir = scratch.dir("n")?;
        let mut command = Command::new(bin("nydus-p2p")?);
        isolate(&mut command).envs(instance_role(&roles));
        let mirror = Mirror::start(command, &dir, &config.set("data_dir", dir.join("p2p")))?;
        Ok(Self {
            bucket,
            roles,
            node: Member {
                environment: Vec::new(),
                host: mirror.listen.clone(),
                mirror,
                dir,
            },
            _scratch: scratch,
        })
    }

    fn get(&self, variables: &[(&str, String)]) -> Result<String> {
        let mut command = self
            .node
            .command(&["get", &format!("s3://{NAME}/small"), "-o", "got"])?;
        run(command.envs(variables.iter().cloned()))?;
        let got = self.node.dir.join("got");
        let text = std::fs::read_to_string(&got)?;
        std::fs::remove_file(got)?;
        Ok(text)
    }
}

fn instance_role(roles: &Roles) -> Vec<(&'static str, String)> {
    vec![
        ("AWS_EC2_METADATA_DISABLED", "false".into()),
        ("AWS_EC2_METADATA_SERVICE_ENDPOINT", roles.server.url()),
    ]
}

#[test]
fn command_uses_its_own_role_and_not_that_of_the_mirror() -> Result<()> {
    let cloud = Cloud::start("roles-own", "")?;
    // The mirror takes the region from a real host's name.
    cloud.bucket.state().accepts_any_region = true;
    ensure!(
        cloud.get(&[]).is_err() && cloud.roles.server.take_requests().is_empty(),
        "the mirror has lent its role"
    );
    let url = cloud.roles.server.url();
    std::fs::write(cloud.node.dir.join("token"), TOKEN)?;
    let container = vec![
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", format!("{url}/container")),
        ("AWS_CONTAINER_AUTHORIZATION_TOKEN", TOKEN.into()),
    ];
    let web_identity = vec![
        ("AWS_WEB_IDENTITY_TOKEN_FILE", "token".into()),
        ("AWS_ROLE_ARN", ROLE.into()),
        ("AWS_ENDPOINT_URL_STS", url),
    ];
    for variables in [&instance_role(&cloud.roles), &container, &web_identity] {
        cloud.bucket.expire_tokens();
        ensure!(cloud.get(variables)? == "weights", "{variables:?}");
    }

    // The key expires while the mirror is reading with it.
    cloud.bucket.put("large", Content::noise(1, 48 * MIB).bytes());
    cloud.bucket.server.state().delay = Duration::from_millis(200);
    let before = cloud.bucket.server.state().sent;
    let mut preheat = cloud.node.command(&["preheat", &format!("s3://{NAME}/large")])?;
    let running = preheat
        .envs(container)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    cloud.node.until(|_| cloud.bucket.server.state().sent > before + MIB)?;
    cloud.roles.server.take_requests();
    cloud.bucket.expire_tokens();
    let ended = running.wait_with_output()?;
    ensure!(
        ended.status.success() && !cloud.roles.server.take_requests().is_empty(),
        "{ended:?}"
    );
    ensure!(!cloud.node.mirror.log().contains("hidden"), "a key was logged");
    Ok(())
}

#[test]
fn public_bucket_is_read_although_it_refuses_the_role() -> Result<()> {
    let cloud = Cloud::start("roles-public", "")?;
    let foreign = Roles::start(&Bucket::start("s3")?, Duration::from_secs(3600))?;
    let broken = [("AWS_PROFILE", "missing".to_owned())];
    let refusal = format!("{:#}", cloud.get(&broken).err().context("a private bucket was read")?);
    ensure!(
        refusal.contains("AWS_PROFILE") && cloud.get(&instance_role(&foreign)).is_err(),
        "{refusal}"
    );
    cloud.bucket.state().is_public = true;
    ensure!(cloud.get(&instance_role(&foreign))? == "weights" && cloud.get(&broken)? == "weights");
    Ok(())
}

#[test]
fn lent_role_outlasts_its_keys() -> Result<()> {
    let cloud = Cloud::start(
        "roles-lent",
        &format!("[source.lend]\nrole = true\ns3_region = {REGION:?}"),
    )?;
    ensure!(cloud.get(&[])? == "weights");
    cloud.bucket.expire_tokens();
    cloud.bucket.put("later", "more");
    let answer = cloud.node.get("/files/b/later", &[])?;
    ensure!(answer.status == 200, "{answer:?}");
    Ok(())
}
