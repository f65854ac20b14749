//! A model hub with the habits of huggingface.co, and its CDN.
//!
//! | in a repository's name | habit |
//! | --- | --- |
//! | `gated` | files but `README.md` and `LICENSE` need [`TOKEN`]; the tree is listed to anyone, with masked hashes |
//! | `private` | does not exist without [`TOKEN`] |
//! | `lax` | with `gated`: `example.py` is open too |
//! | `paged` | a page of the tree has two entries |
//! | `endless` | each page of the tree has a thousand new entries, and a next page |

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, RwLock};

use ring::digest::SHA1_FOR_LEGACY_USE_ONLY as SHA1;
use serde_json::{Value, json};

use super::content::Content;
use super::rate_limit::RateLimit;
use super::server::{Request, Response, Server, encode};

/// The token that opens gated and private repositories.
pub const TOKEN: &str = "hf_OnlyTheCallerHasIt";
const JSON: &str = "application/json; charset=utf-8";

#[derive(Debug)]
struct File {
    content: Content,
    git_id: String,
    /// The sha256 of an LFS file.
    lfs: Option<String>,
}

#[derive(Debug)]
struct Commit {
    id: String,
    files: BTreeMap<String, File>,
}

#[derive(Debug, Default)]
struct Store {
    /// By `KIND/ORG/NAME`.
    repositories: HashMap<String, Vec<Commit>>,
    /// Their commits by branch. `refs/pr/1` is `main`.
    branches: HashMap<String, BTreeMap<String, String>>,
    /// The commits that answers have stated for a branch.
    stated: Mutex<Vec<String>>,
    by_xet_hash: HashMap<String, Content>,
    /// The words that count as a part of their names.
    habits: HashMap<String, String>,
    /// A token that opens as much as [`TOKEN`].
    second_token: Option<String>,
    /// The repository and path of each LFS file of which only the pointer is left.
    lost: BTreeSet<(String, String)>,
}

/// The hub.
#[derive(Debug)]
pub struct Hub {
    /// Serves the API, and files that are in git.
    pub server: Server,
    /// Serves LFS files.
    pub cdn: Server,
    store: Arc<RwLock<Store>>,
    limit: Arc<Mutex<RateLimit>>,
}

impl Hub {
    /// Starts an empty one.
    pub fn start(ip: IpAddr) -> io::Result<Self> {
        let store = Arc::<RwLock<Store>>::default();
        let for_cdn = store.clone();
        let for_server = store.clone();
        let cdn = Server::start(ip, move |request| download(request, &for_cdn.read().unwrap()))?;
        let cdn_url = cdn.url();
        let limit = Arc::<Mutex<RateLimit>>::default();
        let counter = limit.clone();
        let server = Server::start(ip, move |request| {
            let refusal = counter.lock().unwrap().refusal(request);
            refusal.unwrap_or_else(|| answer(request, &for_server.read().unwrap(), &cdn_url))
        })?;
        Ok(Self {
            server,
            cdn,
            store,
            limit,
        })
    }

    /// Moves `main` of `ORG/NAME` or `datasets/ORG/NAME` to a commit with these files; returns its id.
    ///
    /// Files of 100,000 bytes or more are in LFS. Above 50 GB their hash is made up.
    pub fn push(&self, repository: &str, files: &[(impl AsRef<str>, Content)]) -> String {
        let git_id = |content: &Content| content.hash(&SHA1, &format!("blob {}\0", content.size));
        let file = |content: &Content| {
            let hashed = if content.size > 50_000_000_000 {
                Content::of("too large")
            } else {
                content.clone()
            };
            let lfs = (content.size >= 100_000).then(|| hashed.sha256());
            File {
                content: content.clone(),
                git_id: git_id(&lfs.as_ref().map_or(hashed, Content::of)),
                lfs,
            }
        };
        let files: BTreeMap<_, _> = files
            .iter()
            .map(|(path, content)| (path.as_ref().into(), file(content)))
            .collect();
        let id = git_id(&Content::of(
            files
                .values()
                .fold(repository.to_owned(), |all, file| all + &file.git_id),
        ));
        let mut store = self.store.write().unwrap();
        store.by_xet_hash.extend(
            files
                .values()
                .filter_map(|file| Some((xet_hash(file)?, file.content.clone()))),
        );
        store
            .repositories
            .entry(key_of(repository))
            .or_default()
            .push(Commit { id: id.clone(), files });
        drop(store);
        self.set_branch(repository, "main", Some(&id));
        id
    }

    /// Treats a repository from now on as if its name had this word.
    pub fn set_habit(&self, repository: &str, word: &str) {
        self.store
            .write()
            .unwrap()
            .habits
            .insert(key_of(repository), word.to_owned());
    }

    /// Gives another token the rights of [`TOKEN`], or withdraws them.
    pub fn set_second_token(&self, token: Option<&str>) {
        self.store.write().unwrap().second_token = token.map(str::to_owned);
    }

    /// Deletes the object of an LFS file without rewriting the history, so that trees go on listing it.
    pub fn lose(&self, repository: &str, path: &str) {
        self.store
            .write()
            .unwrap()
            .lost
            .insert((key_of(repository), path.to_owned()));
    }

    /// Makes, resets or deletes a branch.
    pub fn set_branch(&self, repository: &str, branch: &str, commit: Option<&str>) {
        let mut store = self.store.write().unwrap();
        let branches = store.branches.entry(key_of(repository)).or_default();
        branches.remove(branch);
        branches.extend(commit.map(|commit| (branch.to_owned(), commit.to_owned())));
    }

    /// Returns the commits that answers have stated for a branch, and forgets them.
    pub fn take_stated(&self) -> Vec<String> {
        std::mem::take(&mut self.store.read().unwrap().stated.lock().unwrap())
    }

    /// Locks its counters and its quota.
    pub fn limit(&self) -> MutexGuard<'_, RateLimit> {
        self.limit.lock().unwrap()
    }

    /// Returns the bytes of files that were sent.
    pub fn sent(&self) -> u64 {
        self.server.state().sent + self.cdn.state().sent
    }
}

fn key_of(repository: &str) -> String {
    if repository.matches('/').count() == 2 {
        repository.into()
    } else {
        format!("models/{repository}")
    }
}

fn xet_hash(file: &File) -> Option<String> {
    Some(Content::of(file.lfs.as_ref()?).sha256())
}

fn download(request: &Request, store: &Store) -> Response {
    let hash = &request.path()[1..];
    let signed = request.query().remove("Signature");
    match (store.by_xet_hash.get(hash), signed) {
        (Some(content), Some(signed)) if signed == "any" || signed == request.header("range") => {
            Response::file(request, content).header("ETag", format!("\"{hash}\""))
        }
        _ => Response::new(403),
    }
}

fn error(status: u16, code: &str) -> Response {
    let body = Content::of(json!({"error": code}).to_string());
    Response::whole(status, body)
        .header("X-Error-Code", code)
        .header("X-Error-Message", format!("Sorry: {code}"))
}

fn answer(request: &Request, store: &Store, cdn: &str) -> Response {
    let path = request.path().replace("/refs/pr/1", "/main");
    let token = request.header("authorization").strip_prefix("Bearer ");
    let is_authorized = token.is_some_and(|token| token == TOKEN || store.second_token.as_deref() == Some(token));
    let (kind, org, name, verb, rest) = match path.split('/').skip(1).collect::<Vec<_>>()[..] {
        ["api", "whoami-v2"] if is_authorized => return Response::document(request, JSON, json!({"name": "owner"})),
        ["api", "whoami-v2"] => return Response::new(401),
        ["api", "resolve-cache", kind, org, name, ref rest @ ..] => (kind, org, name, "resolve-cache", rest.join("/")),
        ["api", kind, org, name] => (kind, org, name, "revision", "main".into()),
        ["api", kind, org, name, verb, ref rest @ ..] => (kind, org, name, verb, rest.join("/")),
        [
            kind @ ("datasets" | "spaces" | "kernels"),
            org,
            name,
            "resolve",
            ref rest @ ..,
        ] => (kind, org, name, "resolve", rest.join("/")),
        [org, name, "resolve", ref rest @ ..] => ("models", org, name, "resolve", rest.join("/")),
        _ => return Response::new(404),
    };
    let repository = format!("{kind}/{org}/{name}");
    let refusal = if request.header("authorization").is_empty() {
        401
    } else {
        403
    };
    let is = |word: &str| name.contains(word) || store.habits.get(&repository).is_some_and(|habit| habit == word);
    let Some(commits) = store
        .repositories
        .get(&repository)
        .filter(|_| is_authorized || !is("private"))
    else {
        return error(if refusal == 401 { 401 } else { 404 }, "RepoNotFound");
    };
    let (revision, path) = rest.split_once('/').unwrap_or((&rest, ""));
    let branches = &store.branches[&repository];
    let id = branches
        .get(if revision.is_empty() { "main" } else { revision })
        .map_or(revision, String::as_str);
    let Some(commit) = commits.iter().rev().find(|commit| commit.id == id) else {
        return error(404, "RevisionNotFound");
    };
    let is_open = ["README.md", "LICENSE"].contains(&path) || (is("lax") && path == "example.py");
    let is_closed = is("gated") && !is_authorized && !is_open;
    let is_lost = store.lost.contains(&(repository.clone(), path.to_owned()));
    if id != revision && (["revision", "refs"].contains(&verb) || (verb == "resolve" && !is_closed)) {
        store.stated.lock().unwrap().push(commit.id.clone());
    }
    let json = |value: Value| Response::document(request, JSON, value);
    match verb {
        "revision" => {
            let siblings: Vec<Value> = commit.files.keys().map(|path| json!({"rfilename": path})).collect();
            let gated = if is("gated") { json!("manual") } else { json!(false) };
            let id = format!("{org}/{name}");
            let private = is("private");
            json(json!({"id": id, "sha": commit.id, "private": private, "gated": gated, "siblings": siblings}))
        }
        "refs" => {
            let entry = |(name, id)| json!({"name": name, "ref": format!("refs/heads/{name}"), "targetCommit": id});
            json(json!({"branches": Vec::from_iter(branches.iter().map(entry)), "tags": [], "converts": []}))
        }
        "commits" => json(json!([{"id": commit.id}])),
        "tree" => tree(request, name, commit, path, is_closed),
        _ if is_closed => error(refusal, "GatedRepo"),
        "paths-info" if request.method == "POST" => {
            let asked = url::form_urlencoded::parse(&request.body).filter(|(key, _)| key == "paths");
            json(
                asked
                    .filter_map(|(_, path)| Some(entry(&path, commit.files.get(&*path)?, false)))
                    .collect(),
            )
        }
        "xet-read-token" => json(json!({"casUrl": cdn, "accessToken": "xet", "exp": 4_000_000_000_u64})),
        "resolve" | "resolve-cache" => match commit.files.get(path).filter(|_| !is_lost) {
            None => error(404, "EntryNotFound"),
            Some(file @ File { lfs: Some(sha256), .. }) => {
                let signature = Some(request.header("range"))
                    .filter(|range| !range.is_empty())
                    .unwrap_or("any");
                let hash = xet_hash(file).unwrap_or_default();
                let auth = format!(
                    "http://{}/api/{repository}/xet-read-token/{}",
                    request.header("host"),
                    commit.id
                );
                Response::new(302)
                    .header("Location", format!("{cdn}/{hash}?Signature={}", encode(signature)))
                    .header("X-Linked-Etag", format!("\"{sha256}\""))
                    .header("X-Linked-Size", file.content.size)
                    .header("X-Xet-Hash", hash)
                    .header("Link", format!("<{auth}>; rel=\"xet-auth\""))
            }
            Some(file) if verb == "resolve" => Response::new(307)
                .header(
                    "Location",
                    format!("/api/resolve-cache/{repository}/{}/{}?etag=1", commit.id, encode(path)),
                )
                .header("X-Linked-Etag", format!("\"{}\"", file.git_id)),
            Some(file) => Response::file(request, &file.content).header("ETag", format!("\"{}\"", file.git_id)),
        }
        .header("X-Repo-Commit", &commit.id),
        _ => Response::new(404),
    }
}

fn entry(path: &str, file: &File, is_masked: bool) -> Value {
    let mask = |hash: &String| {
        if is_masked {
            "*".repeat(hash.len())
        } else {
            hash.clone()
        }
    };
    let mut entry = json!({"type": "file", "path": path, "size": file.content.size, "oid": file.git_id});
    if let Some((sha256, xet_hash)) = file.lfs.as_ref().zip(xet_hash(file)) {
        entry["lfs"] = json!({"oid": mask(sha256), "size": file.content.size, "pointerSize": 134});
        entry["xetHash"] = json!(mask(&xet_hash));
    }
    entry
}

fn tree(request: &Request, name: &str, commit: &Commit, folder: &str, is_masked: bool) -> Response {
    let query = request.query();
    let is_recursive = query
        .get("recursive")
        .is_some_and(|value| ["true", "True", "1"].contains(&value.as_str()));
    let start: usize = query.get("cursor").map_or(0, |cursor| cursor.parse().unwrap());
    let prefix = if folder.is_empty() {
        String::new()
    } else {
        format!("{folder}/")
    };
    let is_listed = |path: &&str| {
        path.strip_prefix(&prefix)
            .is_some_and(|rest| is_recursive || !rest.contains('/'))
    };
    let paths = || commit.files.keys().map(String::as_str);
    let folders: BTreeSet<&str> = paths()
        .flat_map(|path| path.match_indices('/').map(|(at, _)| &path[..at]))
        .collect();
    let all: Vec<&str> = folders.into_iter().chain(paths()).filter(is_listed).collect();
    if all.is_empty() {
        return error(404, "EntryNotFound");
    }
    let end = start + if name.contains("paged") { 2 } else { 1000 };
    let is_endless = name.contains("endless");
    let describe = |at: usize| match all.get(at).map(|path| (path, commit.files.get(*path))) {
        Some((path, Some(file))) => Some(entry(path, file, is_masked)),
        Some((path, None)) => Some(json!({"type": "directory", "path": path, "size": 0, "oid": commit.id})),
        None => is_endless.then(|| json!({"type": "file", "path": format!("f{at}"), "size": 1, "oid": commit.id})),
    };
    let page = Response::document(request, JSON, (start..end).map_while(describe).collect::<Value>());
    if end >= all.len() && !is_endless {
        return page;
    }
    let here = format!("http://{}{}", request.header("host"), encode(&request.path()));
    page.header(
        "Link",
        format!("<{here}?expand=false&recursive={is_recursive}&cursor={end}>; rel=\"next\""),
    )
}
