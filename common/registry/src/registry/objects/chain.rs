//! The credential chain of AWS: environment, profile, web identity, container role, instance role.
//!
//! The first provider that is configured decides. Its failure is an error: the next one would be another identity.

use std::collections::HashMap;
use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderName, HeaderValue, Method};
use nydus_host::input;
use reqwest::{Request, Url};

use super::{AccessKey, elements, refusal};
use crate::config::parse_url;
use crate::http::{HttpError, HttpOptions, Pools, Proxy, Timeouts, is_loopback, loggable};
use crate::registry::RegistryError;

const INSTANCE: &str = "http://169.254.169.254";
const CONTAINER: &str = "http://169.254.170.2";
/// The agents of ECS and of EKS Pod Identity, which get a token in plain text.
const AGENTS: [&str; 3] = ["169.254.170.2", "169.254.170.23", "[fd00:ec2::23]"];
/// Short, because a machine outside of EC2 waits this long before its first anonymous request.
const INSTANCE_TIMEOUTS: Timeouts = Timeouts {
    connect: Duration::from_secs(1),
    first_byte: Duration::from_secs(2),
    stall: Duration::from_secs(2),
};
const MAX_ANSWER: usize = 64 << 10;

type Found = Result<Option<AccessKey>, RegistryError>;

/// The settings of the providers.
pub(super) struct Chain {
    variables: HashMap<String, String>,
    /// The bucket's region, for STS.
    region: String,
}

impl Chain {
    pub(super) fn of_process(region: &str) -> Self {
        let all = std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        Self::new(
            all.filter(|(name, _)| name.starts_with("AWS_") || name == "HOME")
                .collect(),
            region,
        )
    }

    pub(super) fn new(variables: HashMap<String, String>, region: &str) -> Self {
        Self {
            variables,
            region: region.to_owned(),
        }
    }

    fn variable(&self, name: &str) -> Option<&str> {
        self.variables
            .get(name)
            .map(|value| value.trim())
            .filter(|value| !value.is_empty())
    }

    /// Returns the key and the name of its provider. With `had_key`, an unreachable instance role is an error.
    pub(super) async fn key(&self, had_key: bool) -> Result<Option<(AccessKey, &'static str)>, RegistryError> {
        let names = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"];
        if let Some(key) = key_of("the environment", names, |name| self.variable(name))? {
            return Ok(Some((key, "environment")));
        }
        if let Some(key) = self.profile().await? {
            return Ok(Some((key, "profile")));
        }
        if let Some(file) = self.variable("AWS_WEB_IDENTITY_TOKEN_FILE") {
            let role = self.variable("AWS_ROLE_ARN");
            let role = role.ok_or_else(|| unusable("AWS_WEB_IDENTITY_TOKEN_FILE is set, but not AWS_ROLE_ARN"))?;
            return Ok(Some((self.web_identity(role, file).await?, "web identity")));
        }
        if let Some(key) = self.container().await? {
            return Ok(Some((key, "container role")));
        }
        Ok(self.instance(had_key).await?.map(|key| (key, "instance role")))
    }

    /// Looks for an access key in the AWS profile. The credentials file overrides the config file.
    async fn profile(&self) -> Found {
        let named = self.variable("AWS_PROFILE");
        let name = named.unwrap_or("default");
        let in_config = if name == "default" {
            name.to_owned()
        } else {
            format!("profile {name}")
        };
        let mut settings = HashMap::new();
        for (variable, file, section) in [
            ("AWS_CONFIG_FILE", "config", &*in_config),
            ("AWS_SHARED_CREDENTIALS_FILE", "credentials", name),
        ] {
            let given = self.variable(variable).map(str::to_owned);
            let usual = self.variable("HOME").map(|home| format!("{home}/.aws/{file}"));
            let Some(path) = given.clone().or(usual) else { continue };
            match input::read_text(Path::new(&path), input::MAX_CONFIG) {
                Ok(text) => settings.extend(section_of(&text, section)),
                Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {}
                // A service may be denied its user's home.
                Err(error) if error.kind() == ErrorKind::PermissionDenied && given.is_none() => {}
                Err(_) if path == "/dev/null" => {}
                Err(error) => return Err(unusable(format!("cannot read {path}: {error}"))),
            }
        }

        let setting = |name: &str| settings.get(name).map(String::as_str);
        if let (Some(role), Some(file)) = (setting("role_arn"), setting("web_identity_token_file")) {
            return self.web_identity(role, file).await.map(Some);
        }
        let unsupported = |keys: &[&str]| match keys.iter().find(|key| settings.contains_key(**key)) {
            Some(key) => Err(unusable(format!(
                "profile `{name}` uses `{key}`, which is not supported: put its key into the environment \
                 (`aws configure export-credentials --format env`)"
            ))),
            None => Ok(()),
        };

        // With a role, the profile's key would be the wrong identity. The other unsupported settings matter only if
        // there is no key.
        unsupported(&["role_arn"])?;
        let names = ["aws_access_key_id", "aws_secret_access_key", "aws_session_token"];
        if let Some(key) = key_of(&format!("profile `{name}`"), names, setting)? {
            return Ok(Some(key));
        }
        unsupported(&["credential_process", "sso_session", "sso_start_url"])?;
        match named {
            Some(name) if settings.is_empty() => {
                Err(unusable(format!("AWS_PROFILE names `{name}`, which no file has")))
            }
            _ => Ok(None),
        }
    }

    /// Exchanges the web identity token in `token_file` for a temporary key of `role` at AWS STS.
    async fn web_identity(&self, role: &str, token_file: &str) -> Result<AccessKey, RegistryError> {
        let region = self.variable("AWS_REGION").unwrap_or(&self.region);
        let usual = format!(
            "https://sts.{region}.amazonaws.com{}",
            if region.starts_with("cn-") { ".cn" } else { "" }
        );
        let given = self
            .variable("AWS_ENDPOINT_URL_STS")
            .or(self.variable("AWS_ENDPOINT_URL"));
        let mut request = Request::new(Method::POST, url("AWS_ENDPOINT_URL_STS", given.unwrap_or(&usual))?);

        let form = url::form_urlencoded::Serializer::new(String::new())
            .append_pair("Action", "AssumeRoleWithWebIdentity")
            .append_pair("Version", "2011-06-15")
            .append_pair("RoleArn", role)
            .append_pair(
                "RoleSessionName",
                self.variable("AWS_ROLE_SESSION_NAME").unwrap_or("shoal"),
            )
            .append_pair("WebIdentityToken", &read_token(token_file)?)
            .finish();
        request.headers_mut().insert(
            CONTENT_TYPE,
            HeaderValue::from_static("application/x-www-form-urlencoded"),
        );
        *request.body_mut() = Some(form.into());

        let at = request.url().clone();
        let answer = ask(request, HttpOptions::default()).await;
        let key = answer.and_then(|xml| temporary_key(&at, "SessionToken", |name| elements(&xml, name).next()));
        key.map_err(|error| failed("STS for the web identity", error))
    }

    /// Gets the key of the container's role from the agent of ECS or EKS, if the environment names one.
    async fn container(&self) -> Found {
        const FULL: &str = "AWS_CONTAINER_CREDENTIALS_FULL_URI";
        const RELATIVE: &str = "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI";
        let at = match (self.variable(RELATIVE), self.variable(FULL)) {
            (Some(path), _) => url(RELATIVE, &format!("{CONTAINER}/{}", path.trim_start_matches('/')))?,
            (None, Some(full)) => url(FULL, full)?,
            (None, None) => return Ok(None),
        };

        // The token and the key are secret, so plain HTTP is allowed only to this machine and to AWS's own agents.
        if at.scheme() == "http" && !is_loopback(&at) && !AGENTS.contains(&at.host_str().unwrap_or_default()) {
            return Err(unusable(format!(
                "{FULL} is neither https nor on this machine: use https"
            )));
        }

        let token = match self.variable("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE") {
            Some(file) => Some(read_token(file)?),
            None => self.variable("AWS_CONTAINER_AUTHORIZATION_TOKEN").map(str::to_owned),
        };
        let request = request(Method::GET, at.clone(), AUTHORIZATION, token.as_deref())?;
        let options = HttpOptions {
            proxy: Proxy::Direct,
            ..HttpOptions::default()
        };
        let answer = ask(request, options).await;
        answer
            .and_then(|json| role_key(&at, &json))
            .map(Some)
            .map_err(|error| failed("the container role", error))
    }

    /// Gets the key of the EC2 instance's role from the metadata service. `had_key` says that this is a renewal.
    async fn instance(&self, had_key: bool) -> Found {
        const ENDPOINT: &str = "AWS_EC2_METADATA_SERVICE_ENDPOINT";
        if self
            .variable("AWS_EC2_METADATA_DISABLED")
            .is_some_and(|value| value.eq_ignore_ascii_case("true"))
        {
            return Ok(None);
        }

        let root = self.variable(ENDPOINT).unwrap_or(INSTANCE).trim_end_matches('/');
        let send = async |method, path: &str, header, value: Option<&str>| {
            let request = request(
                method,
                url(ENDPOINT, &format!("{root}{path}"))?,
                HeaderName::from_static(header),
                value,
            );
            let options = HttpOptions {
                proxy: Proxy::Direct,
                timeouts: INSTANCE_TIMEOUTS,
                ..HttpOptions::default()
            };
            ask(request?, options).await
        };

        let roles = "/latest/meta-data/iam/security-credentials/";
        let at = url(ENDPOINT, &format!("{root}{roles}"))?;
        let mut has_role = had_key;
        let key = async {
            let session = send(
                Method::PUT,
                "/latest/api/token",
                "x-aws-ec2-metadata-token-ttl-seconds",
                Some("60"),
            );
            let session = match session.await {
                Ok(token) => Some(token),
                // Version 1 of the service has no sessions.
                Err(error) if matches!(error.code(), Some(403..=405)) => None,
                Err(error) => return Err(error),
            };
            let session = session.as_deref().map(str::trim);
            let listed = send(Method::GET, roles, "x-aws-ec2-metadata-token", session).await?;
            has_role = true;
            let path = format!("{roles}{}", listed.lines().next().unwrap_or_default().trim());
            role_key(
                &at,
                &send(Method::GET, &path, "x-aws-ec2-metadata-token", session).await?,
            )
        };

        match key.await {
            Ok(key) => Ok(Some(key)),
            // A failure is an error only if a role is known or the service is in trouble. Outside EC2, it is normal.
            Err(error) if has_role || (error.status().is_some() && error.is_transient()) => {
                Err(failed("the instance role", error))
            }
            Err(error) => {
                tracing::debug!(%error, "this machine has no instance role");
                Ok(None)
            }
        }
    }
}

fn unusable(why: impl std::fmt::Display) -> RegistryError {
    HttpError::Client(format!("no access key for S3: {why}")).into()
}

fn failed(provider: &str, error: RegistryError) -> RegistryError {
    RegistryError::Token {
        realm: provider.to_owned(),
        source: Box::new(error),
    }
}

fn url(variable: &str, text: &str) -> Result<Url, RegistryError> {
    parse_url(text).map_err(|why| unusable(format!("{variable}: {why}")))
}

/// Reads a token for each lookup, because its file is rotated.
fn read_token(path: &str) -> Result<String, RegistryError> {
    let text = input::read_text(Path::new(path), input::MAX_CONFIG);
    text.map(|text| text.trim().to_owned())
        .map_err(|error| unusable(format!("cannot read the token {path}: {error}")))
}

/// Returns the key whose id, secret and token have these `names`.
fn key_of<'v>(place: &str, names: [&str; 3], value: impl Fn(&str) -> Option<&'v str>) -> Found {
    match names.map(value) {
        [Some(id), Some(secret), token] => Ok(Some(AccessKey::new(id, secret, token.unwrap_or_default()))),
        [None, None, _] => Ok(None),
        _ => Err(unusable(format!(
            "{place} has only one of {} and {}: set both",
            names[0], names[1]
        ))),
    }
}

/// Returns the settings of one section of an INI file.
fn section_of(text: &str, name: &str) -> Vec<(String, String)> {
    let mut is_inside = false;
    let setting = |line: &str| {
        if let Some(header) = line.trim().strip_prefix('[') {
            let words = header
                .split(']')
                .next()
                .unwrap_or_default()
                .split_whitespace()
                .collect::<Vec<_>>();
            is_inside = words.join(" ") == name || (name == "default" && words == ["profile", "default"]);
        }
        let (key, value) = line.split_once('=').filter(|_| is_inside)?;
        // No value that is used here has a space, and a comment may follow it.
        Some((
            key.trim().to_ascii_lowercase(),
            value.split_whitespace().next()?.to_owned(),
        ))
    };
    text.lines()
        .filter(|line| !line.trim_start().starts_with(['#', ';']))
        .filter_map(setting)
        .collect()
}

fn request(method: Method, url: Url, header: HeaderName, value: Option<&str>) -> Result<Request, RegistryError> {
    let mut request = Request::new(method, url);
    if let Some(value) = value {
        let mut value = HeaderValue::from_str(value).map_err(|_| unusable("a token has a control character"))?;
        value.set_sensitive(true);
        request.headers_mut().insert(header, value);
    }
    Ok(request)
}

/// Returns the body of a successful response. Redirects are not followed.
async fn ask(request: Request, options: HttpOptions) -> Result<String, RegistryError> {
    let method = request.method().clone();
    let url = loggable(request.url());
    let http = Pools::default().get(options)?;
    let response = http.send(request).await?;
    let status = response.status();
    let (body, is_whole) = http.body(response).beginning(MAX_ANSWER).await;
    if !status.is_success() {
        return Err(refusal::refused(method, url, status, body));
    }
    let text = String::from_utf8(body.into()).ok().filter(|_| is_whole);
    text.ok_or_else(|| RegistryError::form(url, "with an incomplete or oversized body"))
}

fn role_key(url: &Url, json: &str) -> Result<AccessKey, RegistryError> {
    let answer: serde_json::Value = serde_json::from_str(json).unwrap_or_default();
    temporary_key(url, "Token", |name| answer[name].as_str().map(str::to_owned))
}

fn temporary_key(url: &Url, token: &str, field: impl Fn(&str) -> Option<String>) -> Result<AccessKey, RegistryError> {
    let without = |name: &str| RegistryError::form(loggable(url), format!("without a valid `{name}`"));
    let required = |name: &str| field(name).filter(|text| !text.is_empty()).ok_or_else(|| without(name));
    let key = AccessKey::new(
        &required("AccessKeyId")?,
        &required("SecretAccessKey")?,
        &field(token).unwrap_or_default(),
    );
    let expires = field("Expiration").map(|time| humantime::parse_rfc3339(&time.trim().replace("+00:00", "Z")));
    Ok(AccessKey {
        expires: expires.transpose().map_err(|_| without("Expiration"))?,
        ..key
    })
}
