//! A real S3 server on loopback: SeaweedFS, with the bucket and the key of the mocks. `tests/setup.sh s3` installs it.

use std::fs::{self, File};
use std::io::Write as _;
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use ring::hmac;
use serde_json::{Value, json};

use super::bucket::{KEY_ID, NAME, REGION, SECRET};
use super::roles::isolate;
use crate::needs;

/// Signs its session tokens.
const SIGNING_KEY: [u8; 32] = [7; 32];
const ROLE: &str = "arn:aws:iam::role/reader";

/// The server. It stops when dropped.
#[derive(Debug)]
pub struct Seaweed {
    /// `host:port` of its S3 API.
    pub endpoint: String,
    program: PathBuf,
    master: String,
    child: Child,
    dir: tempfile::TempDir,
}

impl Seaweed {
    /// Starts one with an empty bucket; `None`, and the test is skipped, if `weed` is not on `PATH`.
    pub fn start() -> Result<Option<Self>> {
        let Some(program) = needs::program("weed") else {
            needs::skip("weed, the program of SeaweedFS");
            return Ok(None);
        };
        let dir = tempfile::tempdir()?;
        let allow = |action: &str, key: &str, of: Value| json!({"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": [action], key: of}]});
        let roles = json!({
            "sts": {"tokenDuration": "1h", "maxSessionLength": "1h", "issuer": "test", "signingKey": STANDARD.encode(SIGNING_KEY)},
            "policies": [{"name": "all", "document": allow("s3:*", "Resource", json!(["*"]))}],
            "roles": [{"roleName": "reader", "roleArn": ROLE, "attachedPolicies": ["all"],
                "trustPolicy": allow("sts:AssumeRole", "Principal", json!("*"))}],
        });
        let key = json!({"accessKey": KEY_ID, "secretKey": SECRET});
        let keys = json!({"identities": [{"name": "test", "credentials": [key], "actions": ["Admin", "Read", "Write", "List"]}]});
        fs::write(dir.path().join("roles.json"), roles.to_string())?;
        fs::write(dir.path().join("keys.json"), keys.to_string())?;
        let mut command = Command::new(&program);
        isolate(&mut command).current_dir(&dir).args(
            "server -dir=. -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false -master.raftHashicorp \
             -master.volumeSizeLimitMB=256 -volume.max=16 -volume.minFreeSpace=0 -filer.localSocket=filer.sock \
             -s3 -s3.config=keys.json -s3.iam.config=roles.json -s3.port.iceberg=0 -s3.localSocket=s3.sock"
                .split_whitespace(),
        );
        let listeners: Vec<_> = (0..8)
            .map(|_| TcpListener::bind("127.0.0.1:0"))
            .collect::<Result<_, _>>()?;
        let ports: Vec<_> = listeners
            .into_iter()
            .map(|it| Ok(it.local_addr()?.port()))
            .collect::<Result<_>>()?;
        for (name, pair) in ["master", "s3", "volume", "filer"].into_iter().zip(ports.chunks(2)) {
            command.args([
                format!("-{name}.port={}", pair[0]),
                format!("-{name}.port.grpc={}", pair[1]),
            ]);
        }
        let log = File::create(dir.path().join("log"))?;
        let child = command
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()?;
        let master = format!("127.0.0.1:{}.{}", ports[0], ports[1]);
        let endpoint = format!("127.0.0.1:{}", ports[2]);
        let server = Self {
            endpoint,
            program,
            master,
            child,
            dir,
        };
        server.wait_until(|| server.curl("s3", NAME, &["-X", "PUT"]).is_ok())?;
        server.wait_until(|| {
            server
                .curl("s3", &format!("{NAME}/probe"), &["-X", "PUT", "-d", "probe"])
                .is_ok()
        })?;
        Ok(Some(server))
    }

    /// Returns its table for `--backend-config` and for nydusd.
    pub fn config(&self) -> Value {
        json!({"scheme": "http", "endpoint": self.endpoint, "region": REGION, "bucket_name": NAME,
            "access_key_id": KEY_ID, "access_key_secret": SECRET})
    }

    /// Returns that table with a temporary key of its STS, whose token may have expired.
    pub fn session(&self, is_expired: bool) -> Result<Value> {
        let form = format!("Action=AssumeRole&Version=2011-06-15&RoleArn={ROLE}&RoleSessionName=test");
        let answer = self.curl("sts", "", &["-d", &form])?;
        let mut table = self.config();
        let field = |name: &str| answer.split(&format!("<{name}>")).nth(1)?.split('<').next();
        let field = |name| field(name).with_context(|| format!("no {name} in {answer}"));
        // The shortest session lasts 15 minutes. The token is a JWT, so its end is moved, and it is signed again.
        let mut parts = field("SessionToken")?.split('.');
        let (head, claims) = parts.next().zip(parts.next()).context("the token is no JWT")?;
        let mut claims: Value = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(claims)?)?;
        claims["exp"] = (claims["iat"].as_i64().context("no iat")? + if is_expired { -600 } else { 600 }).into();
        let text = format!("{head}.{}", URL_SAFE_NO_PAD.encode(claims.to_string()));
        let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &SIGNING_KEY), text.as_bytes());
        table["session_token"] = format!("{text}.{}", URL_SAFE_NO_PAD.encode(signature)).into();
        (table["access_key_id"], table["access_key_secret"]) =
            (field("AccessKeyId")?.into(), field("SecretAccessKey")?.into());
        Ok(table)
    }

    /// Has its rate limit answer all reads with 503, or none.
    pub fn throttle(&self, is_on: bool) -> Result<()> {
        let mut shell = Command::new(&self.program);
        shell.args(["shell", "-master", &self.master]).current_dir(&self.dir);
        let mut shell = shell
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        let line = format!(
            "s3.circuitBreaker -global -type Count -actions Read -values {} -apply\n",
            if is_on { 0 } else { 1000 }
        );
        shell.stdin.take().context("no input")?.write_all(line.as_bytes())?;
        ensure!(shell.wait()?.success(), "its shell has failed");
        self.wait_until(|| self.curl("s3", &format!("{NAME}/probe"), &[]).is_err() == is_on)
    }

    fn curl(&self, service: &str, path: &str, more: &[&str]) -> Result<String> {
        let mut curl = Command::new("curl");
        curl.args([
            "-qsf",
            "-m",
            "60",
            "--noproxy",
            "*",
            "-u",
            &format!("{KEY_ID}:{SECRET}"),
        ]);
        curl.args(["--aws-sigv4", &format!("aws:amz:{REGION}:{service}")])
            .args(more);
        if service == "s3" {
            curl.args(["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]);
        }
        let output = curl.arg(format!("http://{}/{path}", self.endpoint)).output()?;
        ensure!(output.status.success(), "curl of /{path}: {}", output.status);
        Ok(String::from_utf8(output.stdout)?)
    }

    fn wait_until(&self, done: impl Fn() -> bool) -> Result<()> {
        let log = || fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
        crate::wait::until("SeaweedFS", done).map_err(|error| error.context(log()))
    }
}

impl Drop for Seaweed {
    fn drop(&mut self) {
        // It may have ended already.
        drop(self.child.kill().and_then(|()| self.child.wait()));
    }
}
