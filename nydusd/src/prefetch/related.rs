//! Read-ahead by files, for starts that neither a profile nor the prefetch table foresees.
//!
//! A program learns the name of each file from the one before, and would wait a round trip for each.
//!
//! | a reader begins | fetched |
//! | --- | --- |
//! | `/etc/passwd` or `/etc/group`, as the runtime does when it creates a container | the C library and the shell |
//! | an ELF program or library | the rest of it, and the libraries that it needs |
//! | a module | its package |
//! | modules of two packages in one directory | the other packages there |

#[path = "related/index.rs"]
mod index;

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, TryFutureExt, try_join};
use futures::stream::{FuturesUnordered, StreamExt};
use nydus_rafs::{FormatError, Ino, Kind, elf};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::prefetch::list::{self, ENDS};
use super::{Instance, compute, learning};
use crate::profile::{self, Ranks};
use crate::store::{Hint, ReadError, RelatedFetcher, Relation};
use index::{Index, Package};

/// Files of one mount that are followed. More indicate a copy of the tree, for which read-ahead in blob order is faster.
const MAX_FILES: usize = 4096;
/// Stored bytes that are fetched for one mount.
const BUDGET: u64 = 128 << 20;
/// The index is dropped after so long without work.
const IDLE: Duration = Duration::from_secs(10);
/// Of a larger program only the [`ENDS`] are fetched.
const WHOLE_PROGRAM: u64 = 24 << 20;
/// Plain bytes of a package, of its siblings together, and of one of their modules.
const PACKAGE: u64 = 12 << 20;
const SIBLINGS: u64 = 24 << 20;
const MODULE: u64 = 1 << 20;
/// Parts of an ELF file that are read to find what it needs.
const MAX_PARTS: usize = 8;

const ACCOUNTS: [&str; 2] = ["/etc/passwd", "/etc/group"];
/// What most starts read, besides the C library. They arrive while the runtime sets the container up.
const BASICS: [&str; 7] = [
    "/bin/bash",
    "/usr/bin/bash",
    "/bin/dash",
    "/usr/bin/dash",
    "/bin/busybox",
    "/usr/lib/locale/C.utf8",
    "/usr/share/zoneinfo/Etc/UTC",
];

/// Begins to follow the readers of a newly mounted image, from their first miss that nothing foresaw.
pub(super) fn start(instance: &Arc<Instance>, runtime: &Handle) {
    let (sender, mut begun) = mpsc::channel(MAX_FILES);
    if !instance.prepares_starts() || instance.spec.config.rafs.batch_size == 0 || instance.begun.set(sender).is_err() {
        return;
    }
    let (store, stop, instance) = (instance.store.clone(), instance.stop.clone(), Arc::downgrade(instance));
    runtime.spawn(stop.run_until_cancelled_owned(async move {
        store.forecast().proves_incomplete().await;
        let (mut seen, mut budget) = (Seen::default(), BUDGET);
        while budget > 0
            && seen.files.len() < MAX_FILES
            && let Some(first) = begun.recv().await
            && let Some(instance) = instance.upgrade()
        {
            let image = match compute(&instance, Image::of).await {
                Ok(image) => image,
                Err(error) => return tracing::warn!(%error, "read-ahead: cannot read the image's tree"),
            };
            let follower = Follower { instance: &instance, image, fetcher: RelatedFetcher::new(&store, budget) };
            follower.run(first, &mut begun, &mut seen).await;
            budget = follower.fetcher.budget();
        }
    }));
}

#[derive(Debug, thiserror::Error)]
enum FollowError {
    #[error(transparent)]
    Format(#[from] FormatError),
    #[error(transparent)]
    Read(#[from] ReadError),
}

/// What has been followed.
#[derive(Default)]
struct Seen {
    files: HashSet<Ino>,
    packages: HashSet<Package>,
    /// How many packages were read in each directory.
    children: HashMap<Package, usize>,
}

/// What is known of an image before anything is followed.
struct Image {
    index: Index,
    accounts: Vec<Ino>,
    basics: Vec<Ino>,
    profile: Ranks,
    table: HashSet<Ino>,
}

impl Image {
    fn of(instance: &Instance) -> Result<Self, FormatError> {
        Ok(Self {
            index: Index::of(&instance.bootstrap)?,
            accounts: files(instance, &ACCOUNTS)?,
            basics: files(instance, &BASICS)?,
            profile: learning::ranks(instance),
            table: list::named(instance, &Ranks::new())?.into_iter().collect(),
        })
    }
}

/// Finds the regular files at `paths` and directly in them.
fn files(instance: &Instance, paths: &[&str]) -> Result<Vec<Ino>, FormatError> {
    const MAX_ENTRIES: usize = 16;
    let mut files = Vec::new();
    for path in paths {
        let Some(found) = list::resolve(instance, path)? else { continue };
        match instance.bootstrap.attr(found)?.kind {
            Kind::Regular => files.push(found),
            Kind::Directory => {
                for entry in instance.bootstrap.entries(found, 0)?.take(MAX_ENTRIES) {
                    let entry = entry?;
                    files.extend((entry.kind == Kind::Regular).then_some(entry.ino));
                }
            }
            _ => {}
        }
    }
    Ok(files)
}

/// A fetch, which may name further files to follow.
type Step<'f> = BoxFuture<'f, Result<Vec<Ino>, FollowError>>;

struct Follower<'i> {
    instance: &'i Instance,
    image: Image,
    fetcher: RelatedFetcher,
}

impl Follower<'_> {
    /// Follows readers until they are idle or a limit is reached.
    async fn run(&self, first: Ino, begun: &mut mpsc::Receiver<Ino>, seen: &mut Seen) {
        let (mut steps, mut next) = (FuturesUnordered::new(), Ok(vec![first]));
        while self.fetcher.budget() > 0 && seen.files.len() < MAX_FILES {
            let followed =
                next.and_then(|files| files.into_iter().try_for_each(|file| self.follow(file, seen, &steps)));
            if let Err(error) = followed {
                // Demand reads retry a failing source and report its errors.
                tracing::debug!(%error, "read-ahead of related files failed");
                steps.clear();
            }
            let is_idle = steps.is_empty();
            next = tokio::select! {
                Some(file) = begun.recv() => Ok(vec![file]),
                Some(files) = steps.next() => files,
                () = tokio::time::sleep(IDLE), if is_idle => return,
            };
        }
    }

    fn follow<'f>(&'f self, file: Ino, seen: &mut Seen, steps: &FuturesUnordered<Step<'f>>) -> Result<(), FollowError> {
        if !seen.files.insert(file) || self.is_foreseen(file)? {
            return Ok(());
        }
        let (index, attr) = (&self.image.index, self.instance.bootstrap.attr(file)?);
        if self.image.accounts.contains(&file) {
            steps.push(Box::pin(self.basics()));
        }
        if index.is_library(file) || attr.permissions & 0o111 != 0 {
            steps.push(Box::pin(self.code(file, attr.size)));
            steps.push(Box::pin(self.libraries(file, attr.size)));
        }
        let Some(package) = index.package_of(file).filter(|package| seen.packages.insert(*package)) else {
            return Ok(());
        };
        steps.push(Box::pin(self.modules(package, PACKAGE, Relation::Package)));
        if let Some(parent) = index.parent_of(package)
            && *seen.children.entry(parent).and_modify(|count| *count += 1).or_insert(1) == 2
        {
            steps.push(Box::pin(self.modules(parent, SIBLINGS, Relation::Siblings)));
        }
        Ok(())
    }

    /// Profile and table know better what of a file is read, and what comes after it.
    fn is_foreseen(&self, file: Ino) -> Result<bool, FormatError> {
        let digest = self.hints(file, 0..1)?.first().and_then(|first| first.blob.digest_at(first.plain.start));
        Ok(self.image.table.contains(&file)
            || digest.is_some_and(|digest| self.image.profile.contains_key(&profile::name(&digest))))
    }

    /// Fetches the first chunks of the [`BASICS`], and has them and the C library followed.
    async fn basics(&self) -> Result<Vec<Ino>, FollowError> {
        let Image { index, accounts, basics, .. } = &self.image;
        let (files, mut hints) = (accounts.iter().chain(basics).copied().chain(index.c_runtime()), Vec::new());
        let files: Vec<Ino> = files.collect();
        for file in &files {
            hints.extend(self.hints(*file, 0..1)?);
        }
        self.fetcher.fetch(&hints, Relation::Code).await?;
        Ok(files)
    }

    /// Fetches a program or library. Data files may be executable too, so a program must first show that it is one.
    async fn code(&self, file: Ino, size: u64) -> Result<Vec<Ino>, FollowError> {
        // The dynamic section is usually in the last chunk.
        let headers = [self.hints(file, 0..1)?, self.hints(file, size.saturating_sub(1)..size)?].concat();
        let code = async {
            if self.image.index.is_library(file) || self.read(file, 0..size.min(64)).await?.starts_with(elf::MAGIC) {
                let code = match size {
                    ..=WHOLE_PROGRAM => self.hints(file, 0..size)?,
                    _ => [self.hints(file, 0..ENDS)?, self.hints(file, size - ENDS..size)?].concat(),
                };
                self.fetcher.fetch(&code, Relation::Code).await?;
            }
            Ok(())
        };
        try_join(self.fetcher.fetch(&headers, Relation::Headers).err_into(), code).await.map(|_| Vec::new())
    }

    /// Returns the libraries that a file needs.
    async fn libraries(&self, file: Ino, size: u64) -> Result<Vec<Ino>, FollowError> {
        let mut parts = HashMap::new();
        // The parser cannot wait, so it starts over with each part that it lacked.
        for _ in 0..MAX_PARTS {
            let mut lacked = None;
            let needs = elf::needs(&mut |range| {
                lacked = Some(range.clone()).filter(|range| !parts.contains_key(range));
                parts.get(&range).cloned()
            });
            let Some(range) = lacked else {
                let needs = needs.unwrap_or_default();
                let names = needs.interpreter.iter().chain(&needs.libraries);
                return Ok(names.filter_map(|name| self.image.index.library(name.file_name()?, Some(file))).collect());
            };
            let bytes = self.read(file, range.start..range.end.min(size)).await?;
            parts.insert(range, bytes);
        }
        Ok(Vec::new())
    }

    /// Fetches the first `bytes` of a package's modules.
    async fn modules(&self, package: Package, mut bytes: u64, relation: Relation) -> Result<Vec<Ino>, FollowError> {
        let mut hints = Vec::new();
        for module in self.image.index.modules(package).take(MAX_FILES) {
            let size = self.instance.bootstrap.attr(module)?.size;
            if size <= MODULE {
                let Some(left) = bytes.checked_sub(size) else { break };
                bytes = left;
                hints.extend(self.hints(module, 0..size)?);
            }
        }
        self.fetcher.fetch(&hints, relation).await?;
        Ok(Vec::new())
    }

    /// Fetches and returns a part of a file, as far as it can be had.
    async fn read(&self, file: Ino, range: Range<u64>) -> Result<Vec<u8>, FollowError> {
        let (hints, mut bytes) = (self.hints(file, range)?, Vec::new());
        self.fetcher.fetch(&hints, Relation::Headers).await?;
        for Hint { blob, plain } in hints {
            let Some(part) = blob.peek(&plain).await else { break };
            bytes.extend(part);
        }
        Ok(bytes)
    }

    fn hints(&self, file: Ino, range: Range<u64>) -> Result<Vec<Hint>, FormatError> {
        let mut hints = Vec::new();
        for extent in self.instance.bootstrap.extents(file, range.start.min(range.end)..range.end)? {
            let extent = extent?;
            hints.extend(self.instance.blob(extent.blob).map(|blob| Hint { blob: blob.clone(), plain: extent.plain }));
        }
        Ok(hints)
    }
}
