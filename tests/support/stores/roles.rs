//! STS, a container agent and the instance metadata service, as one server on loopback. Each answer is a new key of a
//! [`Bucket`].

use std::collections::HashMap;
use std::io;
use std::net::Ipv4Addr;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use serde_json::json;

use super::bucket::{self, Bucket, Key, xml};
use crate::sources::content::Content;
use crate::sources::server::{Request, Response, Server};

/// The role that STS lets a web identity assume.
pub const ROLE: &str = "arn:aws:iam::123456789012:role/reader";
/// The token that STS and the container agent demand.
pub const TOKEN: &str = "hidden.identity+token";
const SESSION: &str = "hidden-session";
const ROLES: &str = "/latest/meta-data/iam/security-credentials/";

/// Keeps a program from every credential of this machine and from the real metadata service. Variables that are set
/// later win.
pub fn isolate(command: &mut Command) -> &mut Command {
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"AWS_")) {
        command.env_remove(name);
    }
    command.envs([
        ("AWS_CONFIG_FILE", "/nonexistent"),
        ("AWS_SHARED_CREDENTIALS_FILE", "/nonexistent"),
    ]);
    command.envs([
        ("AWS_EC2_METADATA_DISABLED", "true"),
        ("AWS_EC2_METADATA_SERVICE_ENDPOINT", "http://127.0.0.1:1"),
    ])
}

/// The providers.
#[derive(Debug)]
pub struct Roles {
    /// Its listener: the endpoint of STS and of the metadata service. The container agent is at `/container`.
    pub server: Server,
}

impl Roles {
    /// Starts them. Their keys state this `lifetime`, but the bucket accepts them until [`Bucket::expire_tokens`].
    pub fn start(bucket: &Bucket, lifetime: Duration) -> io::Result<Self> {
        let state = bucket.state.clone();
        Ok(Self {
            server: Server::start(Ipv4Addr::LOCALHOST.into(), move |request| {
                answer(request, &state, lifetime)
            })?,
        })
    }
}

fn answer(request: &Request, bucket: &Arc<Mutex<bucket::State>>, lifetime: Duration) -> Response {
    let issue = || {
        let keys = &mut bucket.lock().unwrap().keys;
        let [id, secret, token] =
            ["ASIA", "hidden/secret", "hidden/token+="].map(|name| format!("{name}{}", keys.len()));
        keys.insert(
            id.clone(),
            Key {
                secret: secret.clone(),
                token: token.clone(),
                is_expired: false,
            },
        );
        (
            id,
            secret,
            token,
            humantime::format_rfc3339_seconds(SystemTime::now() + lifetime).to_string(),
        )
    };
    let text = |text: &str| Response::whole(200, Content::of(text));
    let as_json = || {
        let (id, secret, token, end) = issue();
        text(&json!({"AccessKeyId": id, "SecretAccessKey": secret, "Token": token, "Expiration": end}).to_string())
    };
    match (&*request.method, &*request.path()) {
        ("POST", "/") => {
            let form: HashMap<_, _> = url::form_urlencoded::parse(&request.body).collect();
            let wanted = [
                ("Action", "AssumeRoleWithWebIdentity"),
                ("RoleArn", ROLE),
                ("WebIdentityToken", TOKEN),
            ];
            if !wanted
                .iter()
                .all(|(name, value)| form.get(*name).is_some_and(|given| given == value))
            {
                return xml(
                    400,
                    "<ErrorResponse><Error><Code>InvalidIdentityToken</Code></Error></ErrorResponse>".into(),
                );
            }
            let (id, secret, token, end) = issue();
            let key = format!("<AccessKeyId>{id}</AccessKeyId><SecretAccessKey>{secret}</SecretAccessKey>");
            xml(
                200,
                format!(
                    "<Credentials>{key}<SessionToken>{token}</SessionToken><Expiration>{end}</Expiration></Credentials>"
                ),
            )
        }
        ("GET", "/container") if request.header("authorization") == TOKEN => as_json(),
        ("PUT", "/latest/api/token") if !request.header("x-aws-ec2-metadata-token-ttl-seconds").is_empty() => {
            text(SESSION)
        }
        _ if request.header("x-aws-ec2-metadata-token") != SESSION => Response::new(401),
        ("GET", ROLES) => text("reader\n"),
        ("GET", path) if path.strip_prefix(ROLES) == Some("reader") => as_json(),
        _ => Response::new(404),
    }
}
