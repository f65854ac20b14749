//! Where pip, uv and huggingface_hub take an address from, and what their files must become.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use nydus_host::{input, text};
use toml::{Table, Value};

use super::Addresses;
use crate::block;
use crate::files;
use crate::files::Change;

/// pip reads this before all its other files, which therefore override it.
const PIP: &str = "etc/xdg/pip/pip.conf";
const PIP_OF_OPERATOR: &str = "etc/pip.conf";
const PIP_OF_USER: [&str; 2] = [".config/pip/pip.conf", ".pip/pip.conf"];
const PIP_HEADER: &str = "[global]";
/// uv reads only one of these two: the first, if it exists.
const UV_PREFERRED: &str = "etc/xdg/uv/uv.toml";
const UV: &str = "etc/uv/uv.toml";
const UV_OF_USER: &str = ".config/uv/uv.toml";
const UV_WARNING: &str = "warning: uv pip now ignores --index-url in requirements files, and `index-url` outside the \
                          section `pip` of its own. If these name a private index here, repeat this without --uv \
                          (in the chart, clients.uv=false)";
/// huggingface_hub has no file, but only this variable.
const HUB_VARIABLE: &str = "HF_ENDPOINT";
/// PAM reads it for every session, also for a command over SSH and for cron.
const ENVIRONMENT: &str = "etc/environment";
/// For login shells that begin without PAM.
const PROFILE: &str = "etc/profile.d/shoal.sh";

/// Whether a directory has no purpose without a file that [`Plan`] has created.
pub(super) fn is_client_directory(directory: &Path) -> bool {
    ["etc/xdg/pip", "etc/uv"].iter().any(|name| directory.ends_with(name))
}

/// The changes that give the clients some [`Addresses`], from any earlier ones.
#[derive(Debug)]
pub(super) struct Plan {
    root: PathBuf,
    pub(super) changes: Vec<Change>,
    /// A sentence for each client that has an address.
    pub(super) outcomes: Vec<String>,
}

impl Plan {
    /// `root` is the directory that has `etc`.
    pub(super) fn new(root: &Path, addresses: &Addresses) -> Result<Self> {
        let mut plan = Self {
            root: root.to_owned(),
            changes: Vec::new(),
            outcomes: Vec::new(),
        };
        plan.add_pip(addresses.index.as_deref())?;
        plan.add_uv(addresses.uv.as_deref())?;
        plan.add_hub(addresses.hub.as_deref())?;
        Ok(plan)
    }

    fn add_pip(&mut self, url: Option<&str>) -> Result<()> {
        let own = url.and_then(|_| self.pip_file_in_conflict());
        let url = self.choose("pip", url, own);
        let edit = url.map(|url| move |text: &str| Ok(with_pip_index(text, url)));
        self.edit(PIP, Some(&format!("{PIP_HEADER}\n")), edit)
    }

    /// pip sends every request to the `proxy` of its files, even for loopback and despite `no_proxy`.
    fn pip_file_in_conflict(&self) -> Option<PathBuf> {
        let has_key = |path: &Path, key: &str| pip_has_key(&operator_text(path), key);
        let mut of_system = [PIP_OF_OPERATOR, PIP].map(|name| self.root.join(name)).into_iter();
        let mut of_users = self.homes().flat_map(|home| PIP_OF_USER.map(|name| home.join(name)));
        let of_system = of_system.find(|path| has_key(path, "index-url") || has_key(path, "proxy"));
        of_system.or_else(|| of_users.find(|path| has_key(path, "proxy") && !has_key(path, "index-url")))
    }

    /// Lists the homes of local accounts, and what else is in `/home`.
    fn homes(&self) -> impl Iterator<Item = PathBuf> {
        let accounts = lossy_text(&self.root.join("etc/passwd"));
        let homes = accounts
            .lines()
            .filter_map(|line| line.split(':').nth(5)?.strip_prefix('/'));
        let homes = Vec::from_iter(homes.map(|home| self.root.join(home)));
        homes.into_iter().chain(entries(&self.root.join("home")))
    }

    fn add_uv(&mut self, url: Option<&str>) -> Result<()> {
        let has_preferred = self.root.join(UV_PREFERRED).exists();
        let system = self.root.join(if has_preferred { UV_PREFERRED } else { UV });
        let own = url.and_then(|_| {
            let of_system = uv_has_index_or_proxy(&operator_text(&system)).then_some(system);
            of_system.or_else(|| self.uv_user_that_would_lose_its_index())
        });
        let url = self.choose("uv pip", url, own);
        self.outcomes.extend(url.map(|_| UV_WARNING.to_owned()));
        let edit = url.map(|url| move |text: &str| with_uv_index(text, url));
        self.edit(UV_PREFERRED, None, edit.filter(|_| has_preferred))?;
        self.edit(UV, Some(""), edit.filter(|_| !has_preferred))
    }

    /// uv ranks `pip.index-url` of any file above the deprecated `index-url` at the top of any other.
    fn uv_user_that_would_lose_its_index(&self) -> Option<PathBuf> {
        self.homes().map(|home| home.join(UV_OF_USER)).find(|path| {
            let file = text::from_toml::<Table>(&operator_text(path));
            file.is_ok_and(|file| file.contains_key("index-url"))
        })
    }

    fn add_hub(&mut self, url: Option<&str>) -> Result<()> {
        let own = url.and_then(|_| {
            let files = [ENVIRONMENT, "etc/profile", "etc/security/pam_env.conf"].map(|name| self.root.join(name));
            let mut files = files.into_iter().chain(entries(&self.root.join("etc/profile.d")));
            files.find(|path| settings(&operator_text(path)).any(|line| line.contains(HUB_VARIABLE)))
        });
        let url = self.choose("hf", url, own);
        self.outcomes
            .extend(url.map(|_| "hf needs a new login for that".to_owned()));

        // A later line overrides an earlier one, so ours come first.
        let prepend = |line: String| move |text: &str| Ok(block::insert(text, 0, &line));
        let assignment = url.map(|url| format!("{HUB_VARIABLE}={url}\n"));
        self.edit(ENVIRONMENT, None, assignment.map(prepend))?;
        let export = url.map(|url| format!("export {HUB_VARIABLE}=\"${{{HUB_VARIABLE}:-{url}}}\"\n"));
        self.edit(PROFILE, Some(""), export.map(prepend))
    }

    /// Returns `url`, unless the file `own` has a setting of the operator's for this client.
    fn choose<'u>(&mut self, client: &str, url: Option<&'u str>, own: Option<PathBuf>) -> Option<&'u str> {
        let url = url?;
        self.outcomes.push(match &own {
            Some(path) => format!(
                "{client} is left alone because of a setting in {}; to use the mirror, give it {url}",
                path.display()
            ),
            None => format!("{client} downloads from {url}"),
        });
        own.is_none().then_some(url)
    }

    /// Plans to give a file the lines that `add` inserts, or none.
    ///
    /// A missing file begins as `blank`, and is deleted once no more than that is left. Without `blank` it is neither
    /// created nor deleted.
    fn edit(&mut self, name: &str, blank: Option<&str>, add: Option<impl Fn(&str) -> Result<String>>) -> Result<()> {
        let path = self.root.join(name);
        // A file that has nothing of ours must not make a removal fail.
        if add.is_none() && !lossy_text(&path).contains(block::BEGIN) {
            return Ok(());
        }
        let before = files::read(&path)?;
        let Some(own) = before.as_deref().or(blank).map(block::remove) else {
            return Ok(());
        };
        let after = match add {
            Some(add) => Some(add(&own).with_context(|| format!("cannot edit {}", path.display()))?),
            // A link leads to a file of the operator's.
            None => Some(own).filter(|own| Some(own.as_str()) != blank || path.is_symlink()),
        };
        self.changes.extend(Change::new(&path, before, after));
        Ok(())
    }
}

/// Returns a file's text for a search. What cannot be read has no setting for the clients either.
fn lossy_text(path: &Path) -> String {
    let bytes = input::read(path, input::MAX_CONFIG).unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}

fn operator_text(path: &Path) -> String {
    block::remove(&lossy_text(path))
}

/// Lists a directory, if it exists.
fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.path())
}

/// Returns the lines that are no comments.
fn settings(text: &str) -> impl Iterator<Item = &str> {
    let lines = text.lines().map(str::trim);
    lines.filter(|line| !line.starts_with(['#', ';']))
}

/// Returns the offset after the line that opens a section.
fn after_header(text: &str, header: &str) -> Option<usize> {
    let mut end = 0;
    text.split_inclusive('\n').find_map(|line| {
        end += line.len();
        let code = text::without_bom(line).split('#').next()?;
        (code.trim() == header).then_some(end)
    })
}

fn pip_has_key(text: &str, wanted: &str) -> bool {
    settings(text).any(|line| {
        let key = line.split(['=', ':']).next().unwrap_or_default();
        // As pip normalizes it.
        let key = key.trim().to_lowercase().replace('_', "-");
        key.trim_start_matches('-') == wanted
    })
}

fn with_pip_index(text: &str, url: &str) -> String {
    let line = format!("index-url = {url}\n");
    match after_header(text, PIP_HEADER) {
        Some(at) => {
            // A line that is indented further than ours would continue its value.
            let next = text[at..]
                .lines()
                .find(|line| settings(line).any(|line| !line.is_empty()));
            let indent = next.map_or("", |next| &next[..next.len() - next.trim_start().len()]);
            block::insert(text, at, &format!("{indent}{line}"))
        }
        None => block::insert(text, text.len(), &format!("{PIP_HEADER}\n{line}")),
    }
}

fn uv_has_index_or_proxy(text: &str) -> bool {
    let Ok(file) = text::from_toml::<Table>(text) else {
        return false;
    };
    let is_default = |index: &Value| index.get("default").and_then(Value::as_bool) == Some(true);
    let has_index = |section: &Table| {
        let mut indexes = section.get("index").and_then(Value::as_array).into_iter().flatten();
        section.contains_key("index-url") || indexes.any(is_default)
    };
    file.contains_key("http-proxy")
        || has_index(&file)
        || file.get("pip").and_then(Value::as_table).is_some_and(has_index)
}

/// Sets the index of `uv pip` alone. That of projects would get into their lock files.
fn with_uv_index(text: &str, url: &str) -> Result<String> {
    text::from_toml::<Table>(text)?;
    let line = format!("index-url = \"{url}\"\n");
    let edited = match after_header(text, "[pip]") {
        Some(at) => block::insert(text, at, &line),
        // A header of ours would capture the keys that the operator appends later.
        None => {
            let start = text.len() - text::without_bom(text).len();
            block::insert(text, start, &format!("pip.{line}"))
        }
    };
    text::from_toml::<Table>(&edited).context("write its settings for `uv pip` below a line [pip]")?;
    Ok(edited)
}
