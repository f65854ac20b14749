//! Keeps [startup profiles](nydus_rafs::profile) in the cache directory.
//!
//! One file holds the last three runs for a repository, of any tag. It affects only the order of fetches, and an
//! invalid one counts as no profile. A hidden file for each registry has the width at which its profiles are streamed.

use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::SystemTime;

use nydus_host::sync::lock;
use nydus_host::{input, private};
use nydus_rafs::Algorithm;
use nydus_rafs::profile::{MAX_SIZE, Ranks, Run, decode, encode, ranks, with_run};
use tempfile::NamedTempFile;

/// Bytes of all profiles; the oldest are deleted first.
const CAPACITY: u64 = 16 << 20;

/// The least that a file takes on the disk. It bounds the number of small profiles.
const BLOCK: u64 = 4096;

/// The profiles in one cache directory.
#[derive(Debug, Clone)]
pub struct Profiles {
    dir: PathBuf,
}

impl Profiles {
    pub fn below(cache: &Path) -> Self {
        let dir = cache.join("profiles");
        private::tighten(&dir);
        Self { dir }
    }

    fn path(&self, repository: &str) -> PathBuf {
        let digest = Algorithm::Sha256.digest(repository.as_bytes()).to_string();
        self.dir.join(&digest[..32])
    }

    fn link_path(&self, host: &str) -> PathBuf {
        self.dir.join(format!(
            ".link-{:.32}",
            Algorithm::Sha256.digest(host.as_bytes()).to_string()
        ))
    }

    /// Returns a repository's runs, here and in the cluster.
    pub fn runs(&self, repository: &str) -> Vec<Run> {
        [repository, &shared_name(repository)]
            .into_iter()
            .flat_map(|name| read(&self.path(name)))
            .collect()
    }

    pub fn ranks(&self, repository: &str) -> Ranks {
        ranks(self.runs(repository))
    }

    /// Saves a run, and prunes old runs and profiles.
    pub fn add(&self, repository: &str, run: Run) -> io::Result<()> {
        // Two images of a repository may be mounted here. Between processes, the last writer wins.
        static ADDING: Mutex<()> = Mutex::new(());
        let _alone = lock(&ADDING);
        with_run(read(&self.path(repository)), run).map_or(Ok(()), |runs| self.write(repository, &runs))
    }

    /// Returns the bandwidth-delay product that the last start has found on the way to `host`.
    pub fn product(&self, host: &str) -> Option<u64> {
        let saved = input::read_text(&self.link_path(host), BLOCK);
        saved.ok()?.parse().ok()
    }

    pub fn save_product(&self, host: &str, product: u64) -> io::Result<()> {
        self.replace(&self.link_path(host), product.to_string().as_bytes())
    }

    /// Replaces the cluster's runs of a repository. They have a file of their own, so that no other caller of a mirror
    /// can displace what this node has recorded.
    pub fn save_shared(&self, repository: &str, runs: &[Run]) -> io::Result<()> {
        self.write(&shared_name(repository), runs)
    }

    fn write(&self, repository: &str, runs: &[Run]) -> io::Result<()> {
        self.replace(&self.path(repository), &encode(runs))
    }

    fn replace(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        private::own_dir(&self.dir)?;
        let mut fresh = NamedTempFile::new_in(&self.dir)?;
        fresh.write_all(bytes)?;
        fresh.persist(path).map_err(|error| error.error)?;
        self.prune()
    }

    fn prune(&self) -> io::Result<()> {
        let mut files: Vec<(SystemTime, u64, PathBuf)> = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            // Another daemon may have deleted it.
            if let Ok(found) = entry.metadata() {
                files.push((found.modified()?, found.len().next_multiple_of(BLOCK), entry.path()));
            }
        }
        files.sort();
        let mut left: u64 = files.iter().map(|(_, size, _)| size).sum();
        for (_, size, path) in files {
            if left <= CAPACITY {
                break;
            }
            let _ = fs::remove_file(path);
            left -= size;
        }
        Ok(())
    }
}

fn shared_name(repository: &str) -> String {
    format!("{repository}, shared")
}

/// Returns the runs in a file; none if it is missing or invalid.
fn read(path: &Path) -> Vec<Run> {
    decode(&input::read(path, MAX_SIZE).unwrap_or_default()).unwrap_or_default()
}

/// Returns the runs that an image has brought along. Its layer is untrusted, and a symbolic link would lead to the
/// node's files.
pub fn read_attached(path: &Path) -> Vec<Run> {
    let Ok(found) = path.symlink_metadata() else {
        return Vec::new();
    };
    let runs = if found.is_file() { read(path) } else { Vec::new() };
    if runs.is_empty() {
        tracing::warn!(
            path = %path.display(),
            "the image's startup profile is invalid; `nydusify profile` replaces it"
        );
    }
    runs
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(names: std::ops::Range<u64>) -> Run {
        names.map(u64::to_le_bytes).collect()
    }

    #[test]
    fn ranks_merge_last_three_runs() {
        let dir = tempfile::tempdir().unwrap();
        let profiles = Profiles::below(dir.path());
        assert!(profiles.ranks("host/app").is_empty());
        for names in [90..91, 1..4, 3..6, 4..5, 4..7] {
            profiles.add("host/app", run(names)).unwrap();
        }
        let ranks = profiles.ranks("host/app");
        let rank = |name: u64| ranks.get(&name.to_le_bytes()).copied();
        assert_eq!(
            [1, 2, 3, 4, 6, 90].map(rank),
            [Some(0), Some(1), Some(0), Some(0), Some(2), None],
            "4..5 is a subset"
        );
        assert!(profiles.ranks("host/other").is_empty());
    }

    #[test]
    fn damaged_profile_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let profiles = Profiles::below(dir.path());
        profiles.add("r", run(0..9)).unwrap();
        fs::write(profiles.path("r"), vec![0; 10 << 20]).unwrap();
        assert!(profiles.ranks("r").is_empty());
        profiles.add("r", run(0..2)).unwrap();
        assert_eq!(profiles.ranks("r").len(), 2);
    }

    #[test]
    fn pauses_of_one_start_displace_no_other() {
        let saved = [90..91, 0..1, 0..2, 0..3]
            .into_iter()
            .try_fold(Vec::new(), |runs, names| with_run(runs, run(names)));
        assert_eq!(saved, Some(vec![run(0..3), run(90..91)]));
    }

    #[test]
    fn attached_profile_is_not_read_through_a_link() {
        let dir = tempfile::tempdir().unwrap();
        let [file, link] = ["file", "link"].map(|name| dir.path().join(name));
        fs::write(&file, encode(&[run(0..2)])).unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        assert_eq!(
            [read_attached(&file), read_attached(&link)],
            [vec![run(0..2)], Vec::new()]
        );
    }

    #[test]
    fn small_profiles_count_as_a_block_each() {
        let dir = tempfile::tempdir().unwrap();
        let profiles = Profiles::below(dir.path());
        fs::create_dir_all(&profiles.dir).unwrap();
        for name in 0..5000 {
            fs::write(profiles.dir.join(name.to_string()), "x").unwrap();
        }
        profiles.add("r", run(0..2)).unwrap();
        assert_eq!(fs::read_dir(&profiles.dir).unwrap().count(), 4096);
    }

    #[test]
    fn oldest_profiles_are_pruned() {
        let dir = tempfile::tempdir().unwrap();
        let profiles = Profiles::below(dir.path());
        fs::create_dir_all(&profiles.dir).unwrap();
        for (age, name) in [(3, "older"), (2, "old")] {
            let file = fs::File::create(profiles.dir.join(name)).unwrap();
            file.set_len(CAPACITY / 2).unwrap();
            file.set_modified(SystemTime::now() - std::time::Duration::from_secs(age * 3600))
                .unwrap();
        }
        profiles.add("r", run(0..2)).unwrap();
        assert!(!profiles.dir.join("older").exists() && profiles.dir.join("old").exists());
        assert_eq!(profiles.ranks("r").len(), 2);
    }
}
