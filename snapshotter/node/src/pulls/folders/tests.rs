use super::*;
use crate::files;
use std::fs;

/// The directories `first` and `second`, and a journal.
struct Fixture(tempfile::TempDir);

impl Fixture {
    fn with(files: &[(&str, &str)]) -> Self {
        let fixture = Self(tempfile::tempdir().unwrap());
        files
            .iter()
            .for_each(|(name, text)| files::replace(&fixture.path(name), Some(text), 0o644).unwrap());
        fixture
    }

    fn path(&self, name: &str) -> PathBuf {
        real(self.0.path()).join("etc").join(name)
    }

    /// `*` selects all. Makes only the first `limit` changes, and returns how many there are.
    fn select_partly(&self, names: &[&str], limit: usize) -> usize {
        let named = names
            .iter()
            .filter(|name| **name != "*")
            .map(|name| ((*name).to_owned(), None))
            .collect();
        let selection = Selection {
            all: names.contains(&"*"),
            named,
            ..Selection::default()
        };
        let mut journal = Journal::open(self.0.path()).unwrap();
        let directories = [self.path("first"), self.path("second")];
        let (all, _) = changes(&directories, &self.path("docker"), &selection, &mut journal).unwrap();
        journal.apply(Reader::Hosts, &all[..limit.min(all.len())]).unwrap();
        if limit >= all.len() {
            journal.remove_empty_directories().unwrap();
            journal.settle(Reader::Hosts).unwrap();
        }
        all.len()
    }

    fn select(&self, names: &[&str]) {
        self.select_partly(names, usize::MAX);
        assert_eq!(self.select_partly(names, usize::MAX), 0, "a second run changes files");
    }

    fn hosts(&self, folder: &str) -> Table {
        let file: Table = fs::read_to_string(self.path(folder).join(FILE))
            .unwrap()
            .parse()
            .unwrap();
        assert!(file["host"].get("http://127.0.0.1:4001").is_some(), "{file}");
        file
    }

    fn tree(&self) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
        let mut tree = BTreeMap::new();
        let mut left = vec![self.path("")];
        while let Some(directory) = left.pop() {
            for path in list(&directory).unwrap() {
                left.extend(path.is_dir().then(|| path.clone()));
                tree.insert(path.clone(), path.is_file().then(|| fs::read(path).unwrap()));
            }
        }
        tree
    }

    fn value(&self, name: &str) -> Value {
        (&*self.path(name).to_string_lossy()).into()
    }
}

const OPERATORS: &[(&str, &str)] = &[
    (
        "first/own.example/hosts.toml",
        "server = 'https://own.example'\r\n[host.'https://nydus.example']",
    ),
    ("first/tls.example_5000_/ca.crt", "PEM"),
    ("first/tls.example_5000_/me.cert", "PEM"),
    ("first/tls.example_5000_/me.key", "PEM"),
    ("first/empty.example/hosts.toml", ""),
    ("second/docker.example/ca.crt", "PEM"),
];

#[test]
fn every_folder_gets_the_mirror_and_keeps_its_settings() {
    let node = Fixture::with(OPERATORS);
    std::os::unix::fs::symlink("own.example", node.path("first/alias.example")).unwrap();
    let before = node.tree();
    node.select(&["*"]);
    assert_eq!(node.hosts("first/_default").len(), 1);
    assert!(
        node.hosts("first/own.example")["host"]
            .get("https://nydus.example")
            .is_some()
    );
    let tls = node.hosts("first/tls.example_5000_");
    assert_eq!(tls["ca"][0], node.value("first/tls.example_5000_/ca.crt"));
    assert_eq!(tls["client"][0][1], node.value("first/tls.example_5000_/me.key"));
    assert_eq!(
        node.hosts("first/docker.example")["ca"][0],
        node.value("second/docker.example/ca.crt")
    );

    node.select(&["tls.example:5000", "own.example"]);
    assert_eq!(node.hosts("first/tls.example_5000_"), tls);
    assert!(!node.path("first/_default").exists() && !node.path("first/tls.example:5000").exists());
    node.select(&[]);
    assert_eq!(node.tree(), before);
}

#[test]
fn new_folder_repeats_the_default_that_it_hides() {
    let node = Fixture::with(&[(
        "first/_default/hosts.toml",
        "[host.'https://m.example']\nca = 'm.crt'\n",
    )]);
    node.select(&["r.example"]);
    assert_eq!(
        node.hosts("first/r.example")["host"]["https://m.example"]["ca"],
        node.value("first/_default/m.crt")
    );
    fs::write(
        node.path("first/_default/hosts.toml"),
        "[host.'https://next.example']\n",
    )
    .unwrap();
    node.select(&["r.example"]);
    assert!(
        node.hosts("first/r.example")["host"]
            .get("https://next.example")
            .is_some()
    );
}

#[test]
fn killed_run_is_undone() {
    for files in [OPERATORS, &[("other", "")]] {
        let node = Fixture::with(files);
        let before = node.tree();
        for limit in 1..node.select_partly(&["*", "r.example"], 0) {
            node.select_partly(&["*", "r.example"], limit);
            assert_ne!(node.tree(), before);
            node.select(&[]);
            assert_eq!(node.tree(), before);
        }
    }
}

#[test]
fn later_edits_and_certificates_stay() {
    let node = Fixture::with(&[]);
    node.select(&["a.example", "b.example"]);
    let edited = node.path("first/a.example/hosts.toml");
    fs::write(
        &edited,
        fs::read_to_string(&edited).unwrap() + "[host.'https://m.example']\n",
    )
    .unwrap();
    fs::write(node.path("first/b.example/ca.crt"), "PEM").unwrap();
    node.select(&["a.example", "b.example"]);
    assert_eq!(
        node.hosts("first/b.example")["ca"][0],
        node.value("first/b.example/ca.crt")
    );
    node.select(&[]);
    assert_eq!(fs::read_to_string(edited).unwrap(), "[host.'https://m.example']\n");
    assert_eq!(
        list(&node.path("first/b.example")).unwrap(),
        [node.path("first/b.example/ca.crt")].into()
    );
}

#[test]
fn files_of_a_chart_without_journal_are_removed() {
    let node = Fixture::with(&[(
        "first/r.example/hosts.toml",
        &format!("{CHART_HEADER}server = 'https://r.example'\n"),
    )]);
    node.select(&[]);
    assert_eq!(node.tree(), BTreeMap::new());
}

#[test]
fn file_with_rewrite_is_left_alone() {
    let text = "[host.'https://harbor.example'.rewrite]\n'(.*)' = 'proxy/$1'\n";
    let fixture = Fixture::with(&[
        ("first/docker.io/hosts.toml", text),
        ("first/_default/hosts.toml", text),
    ]);
    let before = fixture.tree();
    for names in [&["docker.io", "quay.io"][..], &["*"]] {
        fixture.select(names);
        assert_eq!(fixture.tree(), before);
    }
}

#[test]
fn certificates_are_followed_in_an_edited_file_and_beside_a_broken_one() {
    let fixture = Fixture::with(&[("first/r.example/old.crt", ""), ("first/a.example/hosts.toml", "")]);
    fixture.select(&["*"]);
    let path = fixture.path("first/r.example/hosts.toml");
    let edited = fs::read_to_string(&path).unwrap() + "[host.'https://m.example']\n";
    fs::write(&path, edited.replacen("ca = [", "ca = ['/etc/own.crt', ", 1)).unwrap();
    let broken = fixture.path("first/a.example/hosts.toml");
    fs::write(&broken, "server = unquoted").unwrap();

    for (old, new) in [("old", "next"), ("next", "last")] {
        let [old, new] = [old, new].map(|name| format!("first/r.example/{name}.crt"));
        fs::rename(fixture.path(&old), fixture.path(&new)).unwrap();
        fixture.select(&["*"]);
        let expected = Value::from(vec!["/etc/own.crt".into(), fixture.value(&new)]);
        assert_eq!(fixture.hosts("first/r.example")["ca"], expected);
    }
    assert_eq!(fs::read_to_string(&broken).unwrap(), "server = unquoted");
    fixture.select(&[]);
    let left = fs::read_to_string(&path).unwrap();
    assert!(left.contains("m.example") && !left.contains("shoal-node"), "{left}");
}
