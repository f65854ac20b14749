use nydus_host::text;
use std::collections::BTreeMap;
use std::fs;

use super::*;

const INDEX: &str = "http://127.0.0.1:4001/pypi/first/simple/";
const CONFIG: &str = "[[source]]\nname = 'data'\nkind = 'files'\n[[source]]\nname = 'first'\nkind = 'pypi'\n\
                      [[source]]\nname = 'second'\nkind = 'pypi'\n[[source]]\nname = 'hub'\nkind = 'huggingface'\n";

fn addresses(config: &str) -> Result<Addresses> {
    Addresses::of(&text::from_toml(config)?)
}

struct Root(tempfile::TempDir);

impl Root {
    fn with(files: &[(&str, &[u8])]) -> Self {
        let root = tempfile::tempdir().unwrap();
        for (name, content) in files {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
        Self(root)
    }

    fn set(&self, addresses: &Addresses) -> Result<Plan> {
        let plan = Plan::new(self.0.path(), addresses)?;
        apply(&plan.changes)?;
        Ok(plan)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.0.path().join(name)).unwrap_or_default()
    }

    fn files(&self) -> BTreeMap<std::path::PathBuf, Vec<u8>> {
        let mut files = BTreeMap::new();
        let mut directories = vec![self.0.path().to_owned()];
        while let Some(directory) = directories.pop() {
            for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
                if path.is_dir() {
                    directories.push(path);
                } else {
                    files.insert(path.clone(), fs::read(path).unwrap());
                }
            }
        }
        files
    }
}

#[test]
fn first_source_of_each_kind_is_taken_at_the_mirrors_address() {
    assert_eq!(addresses(CONFIG).unwrap().index.unwrap(), INDEX);
    for (listen, hub) in [
        ("0.0.0.0:5001", "http://127.0.0.1:5001/hf/hub"),
        ("[::]:4001", "http://[::1]:4001/hf/hub"),
    ] {
        let found = addresses(&format!("listen = '{listen}'\n{CONFIG}")).unwrap();
        assert_eq!(found.hub.unwrap(), hub);
    }
    assert!(addresses("[[source]]\nname = '$(id)'\nkind = 'huggingface'").is_err());
}

#[test]
fn files_keep_their_settings_and_return_to_the_same_bytes() {
    let wanted = addresses(CONFIG).unwrap();
    for (uv, pip) in [
        ("native-tls = true", "[global]"),
        ("\u{feff}native-tls = true\r\n", "[global]\r\ntimeout = 5\r\n"),
        ("native-tls = true\n[pip] # Ours.\nstrict = true", "[install]\nuser = 1"),
        (
            "native-tls = true\npip.strict = true\n[[index]]\nurl = 'http://extra'\n",
            "# index-url = x\n",
        ),
    ] {
        for uv_file in ["etc/uv/uv.toml", "etc/xdg/uv/uv.toml"] {
            let root = Root::with(&[
                (uv_file, uv.as_bytes()),
                ("etc/xdg/pip/pip.conf", pip.as_bytes()),
                ("etc/environment", b""),
            ]);
            let before = root.files();
            root.set(&wanted).unwrap();

            let edited: toml::Table = text::from_toml(&root.read(uv_file)).unwrap();
            assert_eq!(edited["pip"]["index-url"].as_str(), Some(INDEX));
            assert_eq!(edited["native-tls"].as_bool(), Some(true));
            let edited = root.read("etc/xdg/pip/pip.conf");
            assert!(
                edited.contains(INDEX) && edited.matches("[global]").count() == 1,
                "{edited}"
            );
            assert!(root.read("etc/environment").contains("\nHF_ENDPOINT=http://"));

            assert_eq!(root.set(&wanted).unwrap().changes, []);
            root.set(&Addresses::default()).unwrap();
            assert_eq!(root.files(), before);
        }
    }
}

#[test]
fn created_files_go_unless_the_operator_has_added_to_them() {
    let root = Root::with(&[]);
    root.set(&addresses(CONFIG).unwrap()).unwrap();
    assert_eq!(root.files().len(), 3);
    let uv = root.read("etc/uv/uv.toml") + "native-tls = true\n";
    fs::write(root.0.path().join("etc/uv/uv.toml"), uv).unwrap();

    root.set(&Addresses::default()).unwrap();
    assert_eq!(Vec::from_iter(root.files().into_values()), [b"native-tls = true\n"]);
    assert!(!root.0.path().join("etc/xdg/pip").exists());
}

#[test]
fn client_with_an_address_of_its_own_is_left_alone() {
    for (name, content, ours) in [
        (
            "etc/pip.conf",
            "[global]\nINDEX_URL: http://own",
            "etc/xdg/pip/pip.conf",
        ),
        ("etc/pip.conf", "[global]\nproxy = http://own", "etc/xdg/pip/pip.conf"),
        (
            "srv/ci/.pip/pip.conf",
            "[global]\nproxy = http://own",
            "etc/xdg/pip/pip.conf",
        ),
        (
            "srv/ci/.config/uv/uv.toml",
            "index-url = 'http://own'",
            "etc/uv/uv.toml",
        ),
        ("etc/uv/uv.toml", "http-proxy = 'http://own'", "etc/uv/uv.toml"),
        ("etc/uv/uv.toml", "index-url = 'http://own'", "etc/uv/uv.toml"),
        ("etc/uv/uv.toml", "[pip]\nindex-url = 'http://own'", "etc/uv/uv.toml"),
        (
            "etc/uv/uv.toml",
            "[[index]]\nurl = 'http://own'\ndefault = true",
            "etc/uv/uv.toml",
        ),
        (
            "home/a/.config/uv/uv.toml",
            "index-url = 'http://own'",
            "etc/uv/uv.toml",
        ),
        ("etc/environment", "HF_ENDPOINT=http://own", "etc/profile.d/shoal.sh"),
        (
            "etc/profile.d/own.sh",
            "export HF_ENDPOINT=http://own",
            "etc/profile.d/shoal.sh",
        ),
    ] {
        let root = Root::with(&[(name, content.as_bytes()), ("etc/passwd", b"ci:x:9:9::/srv/ci:/bin/sh")]);
        let outcomes = root.set(&addresses(CONFIG).unwrap()).unwrap().outcomes;
        assert_eq!(outcomes.iter().filter(|line| line.contains(name)).count(), 1, "{name}");
        assert_eq!(root.read(name), content);
        assert!(!root.read(ours).contains("4001"), "{name}");
    }
}

#[test]
fn broken_file_is_named_and_does_not_hinder_a_removal() {
    for content in [&b"pip = "[..], b"pip = { strict = true }", b"# \xe4"] {
        let root = Root::with(&[("etc/uv/uv.toml", content)]);
        let before = root.files();
        let error = root.set(&addresses(CONFIG).unwrap()).unwrap_err();
        assert!(error.to_string().contains("etc/uv/uv.toml"), "{error}");
        root.set(&Addresses::default()).unwrap();
        assert_eq!(root.files(), before);
    }
}

#[test]
fn linked_file_outlasts_the_removal() {
    let root = Root::with(&[("own/pip.conf", b"[global]\n"), ("etc/xdg/pip/other", b"")]);
    let link = root.0.path().join("etc/xdg/pip/pip.conf");
    std::os::unix::fs::symlink(root.0.path().join("own/pip.conf"), link).unwrap();
    let before = root.files();
    root.set(&addresses(CONFIG).unwrap()).unwrap();
    assert!(root.read("own/pip.conf").contains(INDEX));
    root.set(&Addresses::default()).unwrap();
    assert_eq!(root.files(), before);
}
