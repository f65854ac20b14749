//! Reads what kubelet's `--image-credential-provider-config` names: a YAML or JSON file, or a directory of them.

use std::path::{Path, PathBuf};
use std::{fs, io};

use nydus_host::{input, text};
use serde::Deserialize;

use super::{ProvidersError, parse_duration};

const API_GROUP: &str = "credentialprovider.kubelet.k8s.io/";
/// Their messages differ only in the fields for service accounts.
const API_VERSIONS: [&str; 3] = ["v1", "v1beta1", "v1alpha1"];
const EXTENSIONS: [&str; 3] = ["json", "yaml", "yml"];

/// The valid providers in kubelet's order, and what is wrong with the others.
#[derive(Default)]
pub(super) struct Configuration {
    pub(super) providers: Vec<Provider>,
    pub(super) problems: Vec<ProvidersError>,
}

/// `CredentialProviderConfig`.
#[derive(Default, Deserialize)]
struct File {
    #[serde(default)]
    providers: Vec<Provider>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(in crate::auth) struct Provider {
    pub name: String,
    pub(super) match_images: Vec<String>,
    pub(super) default_cache_duration: String,
    pub(super) api_version: String,
    pub(super) args: Option<Vec<String>>,
    pub(super) env: Option<Vec<Variable>>,
    pub(super) token_attributes: Option<serde::de::IgnoredAny>,
}

#[derive(Deserialize)]
pub(super) struct Variable {
    pub(super) name: String,
    pub(super) value: Option<String>,
}

impl Configuration {
    pub(crate) fn read(path: &Path) -> Self {
        let mut all = Self::default();
        match files(path) {
            Ok(files) => {
                for file in &files {
                    all.add(file);
                }
            }
            Err(source) => all.problems.push(ProvidersError::Read {
                path: path.to_owned(),
                source,
            }),
        }
        if all.providers.is_empty() && all.problems.is_empty() {
            all.problems.push(ProvidersError::Odd {
                path: path.to_owned(),
                why: "it has no `providers`".to_owned(),
            });
        }
        all
    }

    fn add(&mut self, path: &Path) {
        let providers = match File::read(path) {
            Ok(file) => file.providers,
            Err(error) => return self.problems.push(error),
        };
        for provider in providers {
            match provider.check() {
                Ok(()) => self.providers.push(provider),
                Err(why) => self.problems.push(ProvidersError::Odd {
                    path: path.to_owned(),
                    why,
                }),
            }
        }
    }
}

fn files(path: &Path) -> io::Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut files = fs::read_dir(path)?
        .map(|entry| Ok(entry?.path()))
        .collect::<io::Result<Vec<_>>>()?;
    files.retain(|file| !file.is_dir() && EXTENSIONS.iter().any(|known| file.extension() == Some(known.as_ref())));
    files.sort();
    Ok(files)
}

impl File {
    fn read(path: &Path) -> Result<Self, ProvidersError> {
        let content = input::read_text(path, input::MAX_CONFIG).map_err(|source| ProvidersError::Read {
            path: path.to_owned(),
            source,
        })?;
        if let Ok(file) = text::from_json(&content) {
            return Ok(file);
        }
        let documents: Vec<Self> =
            serde_saphyr::from_multiple(text::without_bom(&content)).map_err(|error| ProvidersError::Odd {
                path: path.to_owned(),
                why: without_content(&error),
            })?;
        // kubelet reads only the first.
        Ok(documents.into_iter().next().unwrap_or_default())
    }
}

impl Provider {
    fn check(&self) -> Result<(), String> {
        let name = &self.name;
        let api_version = &self.api_version;
        if name.is_empty() || name == "." || name == ".." || name.contains([' ', '/']) {
            return Err(format!(
                "invalid provider `name` {name:?}: use a file name without a path"
            ));
        }
        if !api_version
            .strip_prefix(API_GROUP)
            .is_some_and(|version| API_VERSIONS.contains(&version))
        {
            return Err(format!(
                "provider {name} has the unknown `apiVersion` {api_version:?}: use {API_GROUP}v1"
            ));
        }
        if self.match_images.is_empty() {
            return Err(format!("`matchImages` of provider {name} is empty"));
        }
        let duration = parse_duration("defaultCacheDuration", &self.default_cache_duration);
        duration.map(drop).map_err(|why| format!("provider {name}: {why}"))
    }
}

/// Describes a YAML error by its position only. The parser quotes lines and values, and `env` and `args` hold secrets.
fn without_content(error: &serde_saphyr::Error) -> String {
    let message = error.without_snippet().to_string();
    let missing = message
        .strip_prefix("missing field `")
        .and_then(|rest| rest.split_once('`'));
    let what = missing.map_or("invalid YAML, or a value of the wrong type".to_owned(), |(key, _)| {
        format!("missing field `{key}`")
    });
    match error.location() {
        Some(at) => format!("{what} at line {}, column {}", at.line(), at.column()),
        None => what,
    }
}
