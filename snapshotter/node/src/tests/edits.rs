//! Edits of real files, judged by the installed containerd and by those in `SHOAL_CONTAINERD`.

mod differ;
mod pull_modes;

use std::fs;
use std::path::Path;

use anyhow::Result;
use nydus_node::config::Config;
use nydus_node::programs::RANCHER_CONFIG;
use nydus_test_support::needs::{Need, met, program};

use crate::config_path::{self};
use crate::containerd::drop_ins::DropIns;
use crate::containerd::kinds::k0s;
use crate::containerd::kinds::rancher::template;
use crate::containerd::*;
use crate::document::Document;
use crate::edits::Edits;
use crate::files;
use crate::files::Change;
use crate::journal::Reader;
use crate::pull_mode;
use crate::pulls;
use crate::records::{Journal, PullMode};
use crate::service::{self, Service};
use crate::settings::{self, Dump, NYDUS, Plugin, Stage};

const SAMPLE: &str = include_str!("../../../../config/containerd.toml");
const DEBIAN: &str = r#"version = 2

[plugins]
  [plugins."io.containerd.grpc.v1.cri"]
    [plugins."io.containerd.grpc.v1.cri".cni]
      bin_dir = "/usr/lib/cni"
  [plugins."io.containerd.internal.v1.opt"]
    path = "/var/lib/containerd/opt"
"#;
const DISCARDING: &str = r#"# Managed by us.
version = 2

[plugins."io.containerd.grpc.v1.cri".containerd]
# Saves space.
discard_unpacked_layers = true   # since March
snapshotter = 'overlayfs'

[plugins.'io.containerd.grpc.v1.cri'.cni]
bin_dir = "/usr/lib/cni"
# The end.
"#;
const DOTTED: &str = r#"version = 2
plugins."io.containerd.grpc.v1.cri".cni.bin_dir = "/usr/lib/cni"
oom_score = 0
plugins."io.containerd.grpc.v1.cri".containerd.discard_unpacked_layers = true
"#;
const INLINE: &str = r#"version = 2
proxy_plugins = { other = { type = "snapshot", address = "/run/other.sock" } }
[plugins]
"io.containerd.grpc.v1.cri" = { cni = { bin_dir = "/usr/lib/cni" } }
"io.containerd.transfer.v1.local" = { unpack_config = [{ platform = "linux", snapshotter = "native" }] }
"#;
const VERSION_1: &str =
    "[plugins.cri.containerd]\n  snapshotter = \"overlayfs\"\n[plugins.cri.cni]\n  bin_dir = \"/usr/lib/cni\"\n";

/// A containerd with its files in a directory.
struct Fixture {
    containerd: Containerd,
    journal: Journal,
    snapshotter: Config,
    directory: tempfile::TempDir,
}

fn all() -> Vec<Fixture> {
    if !met(&[Need::Program("containerd")]) {
        return Vec::new();
    }
    let others = std::env::var_os("SHOAL_CONTAINERD").unwrap_or_default();
    let programs = program("containerd")
        .into_iter()
        .chain(std::env::split_paths(&others).filter(|path| path.exists()));
    let fixture = |program| {
        let directory = tempfile::tempdir()?;
        let args = vec![format!("--config={}/config.toml", directory.path().display())];
        let service = Service {
            program,
            args,
            pid: None,
            unit: None,
            directory: "/".into(),
        };
        let containerd = Containerd::of(service, Some(directory.path().join("unused.sock")))?;
        fs::write(&containerd.config, EMPTY)?;
        let snapshotter = Config::load(&Default::default())?.0;
        anyhow::Ok(Fixture {
            containerd,
            journal: Journal::open(directory.path())?,
            snapshotter,
            directory,
        })
    };
    programs
        .map(|program| fixture(program).expect("containerd runs"))
        .collect()
}

impl Fixture {
    /// Finds the layout anew, for a containerd with this main file.
    fn restart_with(&mut self, name: &str) {
        let args = vec![format!("--config={}", self.directory.path().join(name).display())];
        let service = Service {
            args,
            ..self.containerd.service.clone()
        };
        self.containerd = Containerd::of(service, Some(self.containerd.socket.clone())).expect("containerd runs");
    }

    fn write(&self, name: &str, text: &str) {
        files::replace(&self.directory.path().join(name), Some(text), 0o644).expect("written");
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.directory.path().join(name)).expect("read")
    }

    fn plan(&self, stage: Stage) -> Edits {
        Edits::install(&self.containerd, &self.journal, &self.snapshotter, stage).expect("planned")
    }

    fn dump(&self) -> Dump {
        self.containerd.dump().expect("accepted")
    }

    fn install(&mut self) -> Dump {
        for stage in [Stage::Registered, Stage::Selected] {
            self.plan(stage).write(&mut self.journal).expect("written");
        }
        self.journal.settle(Reader::Containerd).expect("saved");
        let dump = self.containerd.dump().expect("accepted");
        let version = self.containerd.version;
        let missing = dump.missing(&self.snapshotter.address, Stage::Selected);
        assert!(
            missing.is_empty(),
            "{version:?} lacks {missing:?}:\n{}",
            self.read("config.toml")
        );
        dump
    }

    fn retire(&mut self) {
        for stage in [Stage::Registered, Stage::Absent] {
            let changes = self.containerd.removals(&self.journal, stage).expect("planned");
            self.journal.apply(Reader::Containerd, &changes).expect("written");
            if stage == Stage::Registered {
                assert_eq!(self.containerd.dump().expect("accepted").stage(), stage);
            }
        }
        self.journal.settle(Reader::Containerd).expect("saved");
    }

    /// Installs and retires, and checks that the operator's lines stay meanwhile.
    fn round_trip(&mut self, text: &str) {
        self.write("config.toml", text);
        self.install();
        let installed = self.read("config.toml");
        let is_ours = |line: &&str| {
            ["snapshotter", "discard_", "disable_snapshot", "{", "unpack_config"]
                .iter()
                .any(|key| line.contains(key))
        };
        for line in text.lines().filter(|line| !is_ours(line)) {
            assert!(
                installed.lines().any(|kept| kept == line),
                "lost {line:?}:\n{installed}"
            );
        }
        assert_eq!(
            installed.matches('\r').count(),
            if text.contains('\r') {
                installed.matches('\n').count()
            } else {
                0
            }
        );
        self.retire();
        assert_eq!(self.read("config.toml"), text, "{:?}", self.containerd.version);
    }
}

#[test]
fn each_version_returns_to_same_bytes() {
    for mut node in all() {
        let default = service::output(command(&node.containerd.service).args(["config", "default"])).expect("printed");
        for text in [
            &*default,
            DEBIAN,
            VERSION_1,
            "",
            "disabled_plugins = [\"cri\"]\n\n#root = \"/var/lib/containerd\"\n",
        ] {
            node.round_trip(text);
        }
    }
}

#[test]
fn each_spelling_returns_to_same_bytes() {
    for mut node in all() {
        let windows = DISCARDING.replace('\n', "\r\n");
        for text in [DISCARDING.trim_end(), &windows, DOTTED, INLINE] {
            node.round_trip(text);
        }
        // containerd 2.x rejects a byte order mark.
        if node.containerd.version.0 == 1 {
            node.round_trip(&format!("\u{feff}{windows}"));
        }
    }
}

#[test]
fn retire_keeps_later_edits() {
    let edit = |text: &str| {
        text.replace("/usr/lib/cni", "/opt/cni")
            .replace("version = 2", "# Ours.\nversion = 2")
    };
    for mut node in all() {
        for text in [DEBIAN, DISCARDING, &DISCARDING.replace('\n', "\r\n")] {
            let edit =
                |edited: &str| edit(edited).replace("Ours.\n", &format!("Ours.{}", crate::document::line_end(text)));
            node.write("config.toml", text);
            node.install();
            node.write("config.toml", &edit(&node.read("config.toml")));
            node.retire();
            assert_eq!(node.read("config.toml"), edit(text), "{:?}", node.containerd.version);
        }
        for text in [DOTTED, INLINE] {
            node.write("config.toml", text);
            node.install();
            node.write("config.toml", &edit(&node.read("config.toml")));
            node.retire();
            let meaning = |text: &str| toml::from_str::<toml::Table>(text).expect("valid");
            assert_eq!(meaning(&node.read("config.toml")), meaning(&edit(text)));
        }
    }
}

#[test]
fn imports_do_not_override_settings() {
    for mut node in all() {
        let main = format!(
            "imports = [\"{}/conf.d/*.toml\"]\n{DEBIAN}",
            node.directory.path().display()
        );
        let newer = "[plugins.\"io.containerd.cri.v1.images\"]\nsnapshotter = \"overlayfs\"\n";
        let files = [
            ("config.toml", &*main),
            ("conf.d/a.toml", &[DISCARDING, newer].concat()),
            ("conf.d/b.toml", EMPTY),
        ];
        files.iter().for_each(|(name, text)| node.write(name, text));
        let rehearsed = node
            .containerd
            .after(&node.plan(Stage::Selected).changes)
            .dump()
            .expect("accepted");
        let installed = node.install();
        assert!(installed.0.text().contains("/usr/lib/cni"));
        let plugins = |dump: Dump| {
            toml::from_str::<toml::Table>(&dump.0.text())
                .expect("valid")
                .remove("plugins")
        };
        assert_eq!(plugins(rehearsed), plugins(installed));
        node.retire();
        files.iter().for_each(|(name, text)| assert_eq!(node.read(name), *text));
    }
}

#[test]
fn manual_installation_is_recognized() {
    for mut node in all() {
        let own = format!("{DEBIAN}# Our last line.\n");
        node.write("config.toml", &[&own, &*SAMPLE.replace("version = 2\n", "")].concat());
        assert_eq!(node.plan(Stage::Selected).changes, []);
        node.retire();
        assert_eq!(node.read("config.toml"), own);
    }
}

#[test]
fn created_file_is_deleted() {
    // Without the file, containerd's program reads the one of this machine, so only the edits are checked.
    for mut node in all() {
        let path = node.containerd.config.clone();
        fs::remove_file(&path).expect("removed");
        let mut files = [node.containerd.load(&path).expect("a new file").1];
        let plugin = Plugin {
            address: &node.snapshotter.address,
            root: &node.snapshotter.root,
            remap_ids: true,
            keeps_erofs: false,
        };
        settings::add(&mut files, node.containerd.version.0, plugin, Stage::Selected).expect("added");
        node.journal
            .apply(
                Reader::Containerd,
                Change::new(&path, None, Some(files[0].text())).as_slice(),
            )
            .expect("written");
        node.install();
        node.retire();
        assert!(!path.exists());
    }
}

#[test]
fn new_file_has_the_version_of_the_dump() {
    for node in all() {
        let dumped = version_of(&node.dump().0);
        fs::remove_file(&node.containerd.config).expect("removed");
        let created = |version| {
            let containerd = Containerd {
                version,
                ..node.containerd.clone()
            };
            assert_eq!(containerd.unknown_settings().expect("planned"), []);
            version_of(&containerd.load(&containerd.config).expect("a new file").1)
        };
        assert_eq!(created(node.containerd.version), dumped);
        assert_eq!([(1, 7), (2, 2), (2, 3)].map(created), [2, 3, 4].map(Some));
    }
}

#[test]
fn created_file_follows_a_newer_drop_in_and_a_downgrade() {
    for mut node in all() {
        let created = Change::new(&node.containerd.config, None, Some(EMPTY.to_owned()));
        node.journal
            .apply(Reader::Containerd, created.as_slice())
            .expect("written");
        node.set_config_path().expect("planned");
        let dumped = version_of(&node.install().0).expect("a version");
        assert_eq!(node.containerd.version_change(&node.journal).expect("planned"), None);

        // As NVIDIA's toolkit does.
        let imports = format!("imports = ['{}/conf.d/*.toml']\n", node.directory.path().display());
        node.write("config.toml", &[imports, node.read("config.toml")].concat());
        node.write("conf.d/99-nvidia.toml", &format!("version = {dumped}\n"));
        let change = node.containerd.version_change(&node.journal).expect("planned");
        node.journal
            .apply(Reader::Containerd, change.as_slice())
            .expect("written");
        node.set_config_path().expect("planned");
        let fitting = node.read("config.toml");
        assert!(fitting.contains(&format!("version = {dumped}\n")), "{fitting}");
        assert_eq!(node.dump().missing(&node.snapshotter.address, Stage::Selected), [""; 0]);
        assert!(!config_path::is_missing(&node.dump()));

        let too_new = fitting.replace(&format!("version = {dumped}"), "version = 9");
        node.write("config.toml", &too_new);
        let change = node.containerd.version_change(&node.journal).expect("planned");
        assert_eq!(change.expect("a change").after, Some(fitting));
        node.write("config.toml", &format!("oom_score = 1\n{too_new}"));
        assert_eq!(node.containerd.version_change(&node.journal).expect("planned"), None);
    }
}

#[test]
fn version_4_gets_only_new_section() {
    let text = "version = 4\n\n[plugins.'io.containerd.server.v1.grpc']\n  address = '/run/c.sock'\n";
    let original = Document::parse(text).expect("valid");
    let mut files = [original.clone()];
    let plugin = Plugin {
        address: Path::new("/s"),
        root: Path::new("/r"),
        remap_ids: false,
        keeps_erofs: true,
    };
    settings::add(&mut files, 2, plugin, Stage::Selected).expect("added");
    settings::set_annotations(&mut files, 2, PullMode::Local).expect("set");
    let installed = files[0].text();
    assert!(
        installed.contains("version = 4") && !installed.contains("grpc.v1.cri") && !installed.contains("remap-ids")
    );
    let mut file = Document::parse(&installed).expect("valid");
    assert_eq!(Dump(file.clone()).missing(plugin.address, Stage::Selected), [""; 0]);
    settings::remove(&mut file, &original, Stage::Absent).expect("removed");
    assert_eq!(file.text(), text);
}

#[test]
fn killed_run_can_be_undone() {
    for mut node in all() {
        node.write("config.toml", DEBIAN);
        let changes = node.plan(Stage::Selected).changes;
        node.journal.apply(Reader::Containerd, &changes).expect("written");
        let next = Journal::open(node.directory.path()).expect("read");
        assert!(next.is_pending(Reader::Containerd));
        next.roll_back(Reader::Containerd).expect("undone");
        assert_eq!(node.read("config.toml"), DEBIAN);
    }
}

#[test]
fn generated_file_stays_and_keeps_its_effect() {
    for mut node in all() {
        node.restart_with(RANCHER_CONFIG);
        let directory = node.containerd.config.with_file_name("config.toml.d");
        let default = service::output(command(&node.containerd.service).args(["config", "default"])).expect("printed");
        for text in [DISCARDING, INLINE, &default] {
            let lines = text.split_inclusive('\n').filter(|line| !line.starts_with("imports"));
            let text = format!(
                "imports = ['{}/*.toml']\n{}",
                directory.display(),
                String::from_iter(lines)
            );
            node.write(RANCHER_CONFIG, &text);
            let before = node.containerd.dump().expect("accepted");
            drop_ins::check_other_settings(&before, &node.install()).expect("nothing else changes");
            assert_eq!(node.read(RANCHER_CONFIG), text);
            node.retire();
            node.journal.remove_empty_directories().expect("removed");
            assert!(!directory.exists());
        }
    }
}

#[test]
fn copy_in_a_drop_in_that_k0s_merges_is_cleaned() {
    for mut node in all() {
        node.write("config.toml", "\n# k0s_managed=true\nversion = 2\n");
        node.restart_with("config.toml");
        node.write("containerd.d/other.toml", &DISCARDING.replace("overlayfs", NYDUS));
        let changes = node
            .containerd
            .removals(&node.journal, Stage::Registered)
            .expect("planned");
        let after = changes[0].after.as_deref().expect("it stays");
        assert!(after.contains("bin_dir") && !after.contains(NYDUS), "{after}");
    }
}

#[test]
fn lost_setting_is_named() {
    let dump = |text: &str| Dump(Document::parse(text).expect("valid"));
    let error = drop_ins::check_other_settings(&dump(DISCARDING), &dump(EMPTY))
        .expect_err("refused")
        .to_string();
    assert!(
        error.ends_with("change plugins.io.containerd.grpc.v1.cri.cni.bin_dir"),
        "{error}"
    );
}

#[test]
fn list_of_directories_is_shortened_for_the_transfer_service() {
    for mut node in all() {
        let text = format!("{EMPTY}[plugins.'io.containerd.grpc.v1.cri'.registry]\nconfig_path = '/a:/b'\n");
        node.write("config.toml", &text);
        let made = node.set_config_path().expect("planned");
        assert_eq!(
            config_path::concerns_cri(&made).expect("valid"),
            node.containerd.version >= (2, 1)
        );
        assert!(!config_path::is_missing(&node.dump()));
        assert_eq!(node.dump().is_local(), node.containerd.version < (2, 1));
        node.write("config.toml", &format!("# Later.\n{}", node.read("config.toml")));
        node.unset_config_path(&made);
        assert_eq!(node.read("config.toml"), format!("# Later.\n{text}"));
    }
}

impl Fixture {
    /// Writes the main file as k3s does at its start.
    fn generate(&self, base: &str) {
        let template = files::read(&template::path(&self.containerd))
            .expect("read")
            .unwrap_or(base.to_owned());
        let text = template.replace("{{ template \"base\" . }}", base);
        let lines: Vec<&str> = text.lines().filter_map(|line| line.split("{{/*").next()).collect();
        self.write(RANCHER_CONFIG, &lines.join("\n"));
    }

    fn renew(&mut self) -> bool {
        let drop_ins = DropIns::of(&self.containerd).expect("read").expect("generated");
        let change = drop_ins.renewal(&self.containerd).expect("planned");
        self.journal
            .apply(Reader::Containerd, change.as_slice())
            .expect("written");
        change.is_some()
    }
}

#[test]
fn template_imports_the_drop_in_through_an_upgrade() {
    for own in [None, Some("{{ template \"base\" . }}\n[debug]\nlevel = 'warn'\n")] {
        for mut node in all() {
            node.restart_with(RANCHER_CONFIG);
            let path = template::path(&node.containerd);
            own.inspect(|_| files::replace(&path, own, 0o644).expect("written"));
            node.generate(DISCARDING);
            let before = node.containerd.dump().expect("accepted");
            assert!(
                node.containerd
                    .custom_root(&before)
                    .expect("not the default")
                    .ends_with("/agent/containerd")
            );
            let changes = node.plan(Stage::Registered).changes;
            node.journal.apply(Reader::Containerd, &changes).expect("written");
            node.generate(DISCARDING);
            drop_ins::check_other_settings(&before, &node.install()).expect("nothing else changes");
            assert!(!node.renew());

            let later = DISCARDING.replace("/usr/lib/cni", "/later");
            node.generate(&format!(
                "imports = ['{}/*.toml']\n{later}",
                template::directory(&path).display()
            ));
            assert_eq!(node.renew(), node.containerd.version.0 == 1);
            let dump = node.containerd.dump().expect("accepted");
            assert!(dump.0.text().contains("/later") && dump.stage() == Stage::Selected);
            assert!(!node.renew());
            node.retire();
            assert_eq!(files::read(&path).expect("read").as_deref(), own);
        }
    }
}

#[test]
fn copy_of_the_settings_in_a_template_is_cleaned() {
    for mut node in all() {
        node.restart_with(RANCHER_CONFIG);
        let path = template::path(&node.containerd);
        node.generate(&format!(
            "imports = ['{}/*.toml']\n{DEBIAN}",
            template::directory(&path).display()
        ));
        files::replace(&path, Some(&node.install().0.text()), 0o644).expect("written");
        node.generate("");
        for stage in [Stage::Registered, Stage::Absent] {
            assert!(
                DropIns::of(&node.containerd)
                    .expect("read")
                    .expect("generated")
                    .need_restart()
            );
            let changes = node.containerd.removals(&node.journal, stage).expect("planned");
            node.journal.apply(Reader::Containerd, &changes).expect("written");
            node.generate("");
            assert_eq!(node.containerd.dump().expect("accepted").stage(), stage);
        }
        assert!(!node.read(RANCHER_CONFIG).contains("unpack_config]]"));
    }
}

#[test]
fn template_with_other_imports_is_left_to_the_operator() {
    for mut node in all() {
        node.restart_with(RANCHER_CONFIG);
        node.generate("imports = ['one.toml']");
        assert!(
            node.containerd
                .manual_step()
                .expect("a step")
                .contains("imports of its own")
        );
        assert!(
            Containerd {
                version: (1, 5),
                ..node.containerd
            }
            .check_version()
            .is_err()
        );
    }
}

#[test]
fn drop_ins_of_k0s_follow_its_containerd() {
    for mut node in all() {
        let major = node.containerd.version.0;
        let version = if major == 1 { 2 } else { 3 };
        let pattern = node.directory.path().join("containerd.d/*.toml");
        node.write(
            "config.toml",
            &format!("# k0s_managed=true\nversion = {version}\nimports = [{pattern:?}]\n"),
        );
        node.restart_with("config.toml");
        node.set_config_path().expect("planned");
        node.install();
        for next in [3 - major, major] {
            let changes = k0s::rewritten_drop_ins(&node.containerd.config, next).expect("planned");
            assert_eq!(changes.len(), 2);
            for text in changes.iter().flat_map(|change| &change.after) {
                assert_eq!(text.contains("grpc.v1.cri"), next == 1, "{text}");
            }
            node.journal.apply(Reader::Containerd, &changes).expect("written");
        }
        assert_eq!(
            k0s::rewritten_drop_ins(&node.containerd.config, major).expect("planned"),
            []
        );
        assert_eq!(
            node.containerd
                .dump()
                .expect("accepted")
                .missing(&node.snapshotter.address, Stage::Selected),
            [""; 0]
        );
    }
}

#[test]
fn patterns_match_as_in_go() {
    let table = [
        ("*.toml", "a.toml", true),
        ("*.toml", "a.toml.bak", false),
        ("[0-9]?-*", "10-x", true),
        ("[^0-9]*", "1", false),
        ("[!a]*", "a1", true),
        ("[!a]*", "b1", false),
        ("a?", "a1", false),
        ("a[1]", "a[1]", true),
        ("[^0-9]**", ".a", true),
    ];
    for (pattern, name, expected) in table {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(name), "").unwrap();
        assert_eq!(
            expand(&dir.path().join(pattern)).len(),
            usize::from(expected),
            "{pattern} {name}"
        );
    }
}

impl Fixture {
    /// Sets `config_path`, and returns the changes.
    fn set_config_path(&mut self) -> Result<Vec<Change>> {
        let dump = self.containerd.dump()?;
        let mut edits = Edits::default();
        edits.share(
            &self.containerd,
            &dump,
            pulls::sharing_mode(&self.containerd, &dump, &self.journal)?,
        )?;
        edits.write(&mut self.journal)?;
        Ok(edits.changes)
    }

    fn unset_config_path(&mut self, made: &[Change]) {
        let changes = config_path::removals(&self.containerd, made).expect("planned");
        self.journal.apply(Reader::Containerd, &changes).expect("written");
    }
}

#[test]
fn config_path_takes_effect_and_leaves_later_edits() {
    const ACCOUNT: &str =
        "version = 2\n[plugins.'io.containerd.grpc.v1.cri'.registry.configs.r.auth]\nusername = 'u'\n";
    for mut node in all() {
        let default = service::output(command(&node.containerd.service).args(["config", "default"])).expect("printed");
        for text in [&*default, DEBIAN, DOTTED, VERSION_1, ACCOUNT] {
            node.write("config.toml", text);
            let made = node.set_config_path().expect("planned");
            let dump = node.install();
            let version = node.containerd.version;
            assert!(
                !config_path::is_missing(&dump),
                "{version:?}:\n{}",
                node.read("config.toml")
            );
            let transfer = dump
                .0
                .string(&["plugins", "io.containerd.transfer.v1.local", "config_path"]);
            assert!(
                text == VERSION_1 || transfer != Some(""),
                "{version:?}:\n{}",
                node.read("config.toml")
            );
            assert_eq!(node.set_config_path().expect("planned"), []);
            node.unset_config_path(&made);
            let dump = node.containerd.dump().expect("accepted");
            assert!(config_path::is_missing(&dump) && dump.stage() == Stage::Selected);
            node.retire();
            assert_eq!(node.read("config.toml"), text, "{version:?}");
        }
    }
}

#[test]
fn config_path_is_refused_beside_older_settings() {
    for mut node in all() {
        for (table, key) in [
            ("mirrors.\"r.example\"", "endpoint = ['https://m']"),
            ("configs.\"r.example\".tls", "ca_file = '/ca'"),
        ] {
            node.write(
                "config.toml",
                &format!("{EMPTY}[plugins.'io.containerd.grpc.v1.cri'.registry.{table}]\n{key}\n"),
            );
            // containerd 2.x has dropped the second, and reads the file without it.
            if node
                .containerd
                .dump()
                .expect("accepted")
                .0
                .text()
                .contains(key.split(' ').next().expect("a key"))
            {
                assert!(format!("{:#}", node.set_config_path().expect_err("refused")).contains(table));
            } else {
                assert!(node.containerd.version.0 > 1 && table.ends_with("tls"));
            }
        }
    }
}
