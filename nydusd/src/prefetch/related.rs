//! Read-ahead by files, for starts that neither a profile nor the prefetch table predicts.
//!
//! A program finds the name of each file in the one before, and would wait a round trip for each.
//!
//! | first read of | fetches |
//! | --- | --- |
//! | `/etc/passwd` or `/etc/group`, by the runtime when it creates a container | the C library and the shell |
//! | an ELF program or library | the rest of it, and the libraries that it needs |
//! | several libraries of a directory, as by `ldconfig`, on a wide link | the headers of the others there |
//! | a module | its package |
//! | modules of two packages in one directory | the other packages there |
//! | two other files with one extension in a directory | the same, with these files as modules |
//! | a small program or script | the small programs that it names |
//!
//! A file that keeps missing, as a mapped one does, is fetched whole.

pub(crate) mod fetcher;
mod index;

use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt as _;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, TryFutureExt, try_join};
use futures::stream::{FuturesUnordered, StreamExt};
use nydus_control::jobs::idle;
use nydus_rafs::{FormatError, Ino, Kind, elf};
use tokio::sync::mpsc;

use super::file_list;
use super::forecast::Forecast;
use super::image::{BlobRange, Image};
use super::profile::{self, Ranks};
use crate::fetch::{MIN_WORTH, ReadError};
use fetcher::{BUDGET, RelatedFetcher, Relation, peek};
use index::{Index, Language, Package};

/// Files of one load that are followed, for each MiB that a round trip is worth. More indicate a copy of the tree, for
/// which read-ahead in blob order is faster.
const FILES_PER_MIB: u64 = 1024;
/// Reports of readers that wait to be followed, and modules of one package.
pub(super) const MAX_FILES: usize = 4096;
/// The index is dropped after this time without work.
const IDLE: Duration = Duration::from_secs(10);
/// Of a larger program, only [a round trip's worth](Image::round_trip_bytes) is fetched at each end.
const WHOLE_PROGRAM: u64 = 24 << 20;
/// Plain bytes of a package, and of its siblings together, in round trips' worth.
const PACKAGE: u64 = 3;
const SIBLINGS: u64 = 6;
/// Plain bytes of one of their modules.
const MODULE: u64 = 1 << 20;
/// A program that opens so many libraries of a directory, which no other library needs, is going through all of them.
const SCAN: usize = 3;
/// A launcher or a compiler's driver is at most this large. So are the programs that are fetched for it, each and
/// together.
const LAUNCHER: u64 = 2 << 20;
const HELPERS: u64 = 6 << 20;
/// The rest of a file follows when one in so many of its chunks has missed; of a larger one than [`WHOLE_DATA`] only if
/// it is code.
const DENSITY: u64 = 12;
const WHOLE_DATA: u64 = 64 << 20;
/// Reads of an ELF file to find its libraries.
const MAX_PARTS: usize = 8;

const ACCOUNTS: [&str; 2] = ["/etc/passwd", "/etc/group"];
/// Files that most starts read, besides the C library. They arrive while the runtime sets the container up.
const BASICS: [&str; 7] = [
    "/bin/bash",
    "/usr/bin/bash",
    "/bin/dash",
    "/usr/bin/dash",
    "/bin/busybox",
    "/usr/lib/locale/C.utf8",
    "/usr/share/zoneinfo/Etc/UTC",
];

/// What a reader did.
#[derive(Debug, Clone, Copy)]
pub(super) enum Access {
    Opened(Ino),
    /// It waits for the bytes at this offset.
    Missed(Ino, u64),
}

/// Follows the opened files, from the first unexpected miss on.
pub(super) async fn run(image: Arc<Image>, forecast: Arc<Forecast>, mut opened: mpsc::Receiver<Access>) {
    idle(forecast.first_unexpected_miss()).await;
    let mut seen = Seen::default();
    let mut spent = 0;
    while !has_ended(&image, &seen, spent)
        && let Some(first) = idle(opened.recv()).await
    {
        let catalog = match image.compute(Catalog::of).await {
            Ok(catalog) => catalog,
            Err(error) => return tracing::warn!(%error, "read-ahead: cannot read the image's tree"),
        };
        let follower = Follower {
            image: &image,
            catalog,
            fetcher: RelatedFetcher::new(forecast.clone(), spent),
        };
        follower.run(first, &mut opened, &mut seen).await;
        spent = follower.fetcher.spent();
    }
}

fn has_ended(image: &Image, seen: &Seen, spent: u64) -> bool {
    let worth = image.round_trip_bytes();
    spent >= BUDGET * worth || seen.files.len() as u64 >= FILES_PER_MIB * (worth >> 20)
}

#[derive(Debug, thiserror::Error)]
enum FollowError {
    #[error(transparent)]
    Format(#[from] FormatError),
    #[error(transparent)]
    Read(#[from] ReadError),
}

#[derive(Default)]
struct Seen {
    files: HashSet<Ino>,
    launchers: HashSet<Ino>,
    /// The number of files read in each package.
    packages: HashMap<Package, usize>,
    /// The chunks of each file that have missed; none once it is being fetched whole.
    misses: HashMap<Ino, Option<HashSet<u64>>>,
    /// The number of packages read in each directory.
    children: HashMap<Package, usize>,
    /// The number of libraries in each directory that were opened although no other file needs them.
    libraries: HashMap<Ino, usize>,
}

/// Lookup tables for one image.
struct Catalog {
    index: Index,
    accounts: Vec<Ino>,
    basics: Vec<Ino>,
    profile: Ranks,
    table: HashSet<Ino>,
}

impl Catalog {
    fn of(image: &Image) -> Result<Self, FormatError> {
        Ok(Self {
            index: Index::of(&image.bootstrap)?,
            accounts: files(image, &ACCOUNTS)?,
            basics: files(image, &BASICS)?,
            profile: image.profile(),
            table: file_list::named(image, &Ranks::new())?.into_iter().collect(),
        })
    }
}

/// Finds the regular files at `paths` and directly in them.
fn files(image: &Image, paths: &[&str]) -> Result<Vec<Ino>, FormatError> {
    const MAX_ENTRIES: usize = 16;
    let mut files = Vec::new();
    for path in paths {
        let Some(found) = image.resolve(path)? else { continue };
        match image.bootstrap.attr(found)?.kind {
            Kind::Regular => files.push(found),
            Kind::Directory => {
                for entry in image.bootstrap.entries(found, 0)?.take(MAX_ENTRIES) {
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
    image: &'i Image,
    catalog: Catalog,
    fetcher: RelatedFetcher,
}

impl Follower<'_> {
    /// Follows readers until they are idle or a limit is reached.
    async fn run(&self, first: Access, opened: &mut mpsc::Receiver<Access>, seen: &mut Seen) {
        let mut steps = FuturesUnordered::new();
        let mut followed = self.on_access(first, seen, &steps);
        while !has_ended(self.image, seen, self.fetcher.spent()) {
            if let Err(error) = followed {
                // Demand reads retry a failing source and report its errors.
                tracing::debug!(%error, "read-ahead of related files failed");
                steps.clear();
            }
            if steps.is_empty() {
                let Ok(Some(access)) = idle(tokio::time::timeout(IDLE, opened.recv())).await else {
                    return;
                };
                followed = self.on_access(access, seen, &steps);
                continue;
            }
            followed = tokio::select! {
                Some(access) = opened.recv() => self.on_access(access, seen, &steps),
                Some(files) = steps.next() => files.and_then(|files| {
                    files.into_iter().try_for_each(|file| self.follow(file, seen, &steps))
                }),
            };
        }
    }

    /// Starts the prefetch that an access suggests: the files that an opened one needs, or all of a file that is read
    /// at many scattered places.
    fn on_access<'f>(
        &'f self,
        access: Access,
        seen: &mut Seen,
        steps: &FuturesUnordered<Step<'f>>,
    ) -> Result<(), FollowError> {
        let (Access::Opened(file) | Access::Missed(file, _)) = access;
        let attr = self.image.bootstrap.attr(file)?;
        let chunk_size = u64::from(self.image.bootstrap.chunk_size());
        let is_executable = attr.permissions & 0o111 != 0;
        let is_code = is_executable || self.catalog.index.is_library(file);

        match access {
            _ if self.is_profiled(file)? => {}
            Access::Opened(_) => {
                // A small program or script may launch the programs that it names. The shell, which is among the
                // `basics`, is exempt, because the command names in it are its built-ins.
                let may_launch = is_executable
                    && attr.size <= LAUNCHER
                    && !self.catalog.index.is_library(file)
                    && !self.catalog.basics.contains(&file);
                if may_launch && seen.launchers.insert(file) {
                    steps.push(Box::pin(self.helpers(file, attr.size)));
                }

                // If a program seems to open all libraries of a directory, this prefetches their headers.
                self.detect_library_scan(file, seen, steps);
                self.follow(file, seen, steps)?;
            }
            Access::Missed(_, offset) if attr.size > 2 * chunk_size && (is_code || attr.size <= WHOLE_DATA) => {
                let misses = seen.misses.entry(file).or_insert_with(|| Some(HashSet::new()));
                if let Some(chunks) = misses {
                    chunks.insert(offset / chunk_size);
                }
                // Only jumps count, because read-ahead serves a reader in sequence.
                let jumps = |chunks: &HashSet<u64>| {
                    chunks
                        .iter()
                        .filter(|at| **at > 0 && !chunks.contains(&(*at - 1)))
                        .count() as u64
                };
                let enough = (attr.size / chunk_size / DENSITY).max(2);
                if misses.take_if(|chunks| jumps(chunks) >= enough).is_some() {
                    let ranges = self.image.ranges(file, 0..attr.size)?;
                    steps.push(Box::pin(async move {
                        Ok(self.fetcher.fetch(&ranges, Relation::Code).await.map(|()| Vec::new())?)
                    }));
                }
            }
            Access::Missed(..) => {}
        }
        Ok(())
    }

    /// Counts the libraries opened in the directory of `file`, and prefetches the headers there once a program seems to
    /// open them all.
    fn detect_library_scan<'f>(&'f self, file: Ino, seen: &mut Seen, steps: &FuturesUnordered<Step<'f>>) {
        if let Some(directory) = self.catalog.index.directory_of_library(file)
            && self.image.round_trip_bytes() > MIN_WORTH
            && !seen.files.contains(&file)
            && !self.catalog.table.contains(&file)
        {
            let opened = seen.libraries.entry(directory).or_insert(0);
            *opened += 1;
            if *opened == SCAN {
                steps.push(Box::pin(self.headers_in(directory)));
            }
        }
    }

    /// Queues, once per file, the prefetch of what is likely to be read with it: a program's code and libraries, or the
    /// other modules of its package.
    fn follow<'f>(&'f self, file: Ino, seen: &mut Seen, steps: &FuturesUnordered<Step<'f>>) -> Result<(), FollowError> {
        // The image's prefetch table and the startup profile predict better what follows their own files.
        if !seen.files.insert(file) || self.catalog.table.contains(&file) || self.is_profiled(file)? {
            return Ok(());
        }

        let index = &self.catalog.index;
        let attr = self.image.bootstrap.attr(file)?;

        // The runtime reads `/etc/passwd` when it creates a container, so the C library and the shell are needed next.
        if self.catalog.accounts.contains(&file) {
            steps.push(Box::pin(self.basics()));
        }
        if index.is_library(file) || attr.permissions & 0o111 != 0 {
            steps.push(Box::pin(self.code(file, attr.size)));
            steps.push(Box::pin(self.libraries(file, attr.size)));
        }

        // These files are read in every container, so they say nothing about their neighbours.
        let is_basic = self.catalog.accounts.contains(&file) || self.catalog.basics.contains(&file);
        let Some(package) = index.package_of(file).filter(|_| !is_basic) else {
            return Ok(());
        };
        let reads = *seen
            .packages
            .entry(package)
            .and_modify(|count| *count += 1)
            .or_insert(1);
        let reads_needed = if matches!(package.1, Language::Other(_)) { 2 } else { 1 };
        if reads == reads_needed {
            steps.push(Box::pin(self.modules(
                package,
                PACKAGE * self.image.round_trip_bytes(),
                Relation::Package,
            )));
        }

        // The second package that is read below one parent triggers the prefetch of its siblings.
        if let Some(parent) = index.parent_of(package).filter(|_| reads == 1)
            && *seen.children.entry(parent).and_modify(|count| *count += 1).or_insert(1) == 2
        {
            steps.push(Box::pin(self.modules(
                parent,
                SIBLINGS * self.image.round_trip_bytes(),
                Relation::Siblings,
            )));
        }
        Ok(())
    }

    fn is_profiled(&self, file: Ino) -> Result<bool, FormatError> {
        let key = self.image.ranges(file, 0..1)?.first().and_then(|first| {
            let layout = &first.blob.try_cached()?.layout;
            profile::key(layout.chunk(layout.covering(&first.plain).next()?))
        });
        Ok(key.is_some_and(|key| self.catalog.profile.contains_key(&key)))
    }

    /// Fetches the programs whose names are words of a script or end strings of a binary, and returns them to be
    /// followed.
    async fn helpers(&self, file: Ino, size: u64) -> Result<Vec<Ino>, FollowError> {
        let head = self.read(file, 0..size.min(64)).await?;
        let is_script = head.starts_with(b"#!");
        let bytes = if is_script || head.starts_with(elf::MAGIC) {
            self.read(file, 0..size).await?
        } else {
            Vec::new()
        };

        // In a binary, only a word before a NUL byte counts as a name.
        let is_in_name = |byte: &u8| byte.is_ascii_alphanumeric() || b"_.+-".contains(byte);
        let words = bytes
            .split_inclusive(|byte| !is_in_name(byte))
            .filter_map(|word| word.split_last());
        let names = words
            .filter(|(end, name)| name.len() > 1 && (is_script || **end == 0))
            .map(|(_, name)| name);
        let mut helpers = Vec::new();
        for helper in names
            .filter_map(|name| self.catalog.index.program(OsStr::from_bytes(name)))
            .collect::<HashSet<_>>()
        {
            helpers.push((self.image.bootstrap.attr(helper)?.size, helper));
        }

        // The smallest programs get the budget first.
        helpers.sort_unstable();
        let mut left = HELPERS;
        let mut ranges = Vec::new();
        helpers.retain(|(size, _)| {
            let fits = *size <= LAUNCHER && *size <= left;
            if fits {
                left -= *size;
            }
            fits
        });

        for (size, helper) in &helpers {
            ranges.extend(self.image.ranges(*helper, 0..*size)?);
        }
        self.fetcher.fetch(&ranges, Relation::Helpers).await?;
        Ok(helpers.into_iter().map(|(_, helper)| helper).collect())
    }

    /// Fetches the first chunks of the [`BASICS`] and the C library, and returns them to be followed.
    async fn basics(&self) -> Result<Vec<Ino>, FollowError> {
        let named = self.catalog.accounts.iter().chain(&self.catalog.basics).copied();
        let files: Vec<Ino> = named.chain(self.catalog.index.c_runtime()).collect();
        let mut ranges = Vec::new();
        for file in &files {
            ranges.extend(self.image.ranges(*file, 0..1)?);
        }
        self.fetcher.fetch(&ranges, Relation::Code).await?;
        Ok(files)
    }

    /// Fetches a program or library. Data files may be executable too, so a program must have the ELF magic.
    async fn code(&self, file: Ino, size: u64) -> Result<Vec<Ino>, FollowError> {
        let headers = self.headers(file, size)?;
        let code = async {
            if self.catalog.index.is_library(file) || self.read(file, 0..size.min(64)).await?.starts_with(elf::MAGIC) {
                let ends = self.image.round_trip_bytes();
                let code = if size <= WHOLE_PROGRAM.max(2 * ends) {
                    self.image.ranges(file, 0..size)?
                } else {
                    [
                        self.image.ranges(file, 0..ends)?,
                        self.image.ranges(file, size - ends..size)?,
                    ]
                    .concat()
                };
                self.fetcher.fetch(&code, Relation::Code).await?;
            }
            Ok(())
        };
        try_join(self.fetcher.fetch(&headers, Relation::Headers).err_into(), code)
            .await
            .map(|_| Vec::new())
    }

    /// Returns the first and the last byte of a file. The dynamic section is usually in the last chunk.
    fn headers(&self, file: Ino, size: u64) -> Result<Vec<BlobRange>, FormatError> {
        Ok([
            self.image.ranges(file, 0..1)?,
            self.image.ranges(file, size.saturating_sub(1)..size)?,
        ]
        .concat())
    }

    /// Fetches the headers of the libraries in a directory.
    async fn headers_in(&self, directory: Ino) -> Result<Vec<Ino>, FollowError> {
        let bootstrap = &self.image.bootstrap;
        let mut ranges = Vec::new();
        let mut bytes = SIBLINGS * self.image.round_trip_bytes();
        for entry in bootstrap.entries(directory, 0)?.take(MAX_FILES) {
            let file = entry?.ino;
            if self.catalog.index.is_library(file) {
                let size = bootstrap.attr(file)?.size;
                let Some(left) = bytes.checked_sub(size.min(2 * u64::from(bootstrap.chunk_size()))) else {
                    break;
                };
                bytes = left;
                ranges.extend(self.headers(file, size)?);
            }
        }
        self.fetcher.fetch(&ranges, Relation::Package).await?;
        Ok(Vec::new())
    }

    /// Returns the libraries that a file needs.
    async fn libraries(&self, file: Ino, size: u64) -> Result<Vec<Ino>, FollowError> {
        let mut parts = HashMap::new();
        // The parser is synchronous, so it is restarted with each part that it was missing.
        for _ in 0..MAX_PARTS {
            let mut missing = None;
            let needs = elf::needs(&mut |range| {
                missing = Some(range.clone()).filter(|range| !parts.contains_key(range));
                parts.get(&range).cloned()
            });
            let Some(range) = missing else {
                let needs = needs.unwrap_or_default();
                let names = needs.interpreter.iter().chain(&needs.libraries);
                return Ok(names
                    .filter_map(|name| self.catalog.index.library(name.file_name()?, Some(file)))
                    .collect());
            };
            let bytes = self.read(file, range.start..range.end.min(size)).await?;
            parts.insert(range, bytes);
        }
        Ok(Vec::new())
    }

    /// Fetches the first `bytes` of a package's modules.
    async fn modules(&self, package: Package, mut bytes: u64, relation: Relation) -> Result<Vec<Ino>, FollowError> {
        let mut ranges = Vec::new();
        for module in self.catalog.index.modules(package).take(MAX_FILES) {
            let size = self.image.bootstrap.attr(module)?.size;
            if size <= MODULE {
                let Some(left) = bytes.checked_sub(size) else { break };
                bytes = left;
                ranges.extend(self.image.ranges(module, 0..size)?);
            }
        }
        self.fetcher.fetch(&ranges, relation).await?;
        Ok(Vec::new())
    }

    /// Fetches and returns a part of a file; shorter if the budget is exhausted.
    async fn read(&self, file: Ino, range: Range<u64>) -> Result<Vec<u8>, FollowError> {
        let ranges = self.image.ranges(file, range)?;
        let mut bytes = Vec::new();
        self.fetcher.fetch(&ranges, Relation::Headers).await?;
        for range in &ranges {
            let Some(part) = peek(range).await else { break };
            bytes.extend(part);
        }
        Ok(bytes)
    }
}
