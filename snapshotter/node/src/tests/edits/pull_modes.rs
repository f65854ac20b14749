//! A node keeps its way of pulling. Only containerd 2.1 and newer has two.

use super::*;
use crate::records::Selection;

/// Returns nodes with a verifier and these keys of CRI's images, in an ordinary and in a generated file. `DIR` stands
/// for the node's folder.
fn nodes(keys: &str) -> Vec<Fixture> {
    let mut nodes = Vec::new();
    for name in ["config.toml", RANCHER_CONFIG] {
        for mut node in all().into_iter().filter(|node| node.containerd.version >= (2, 1)) {
            let text = format!(
                "version = 3\nimports = ['DIR/conf.d/*.toml']\n[plugins.'io.containerd.image-verifier.v1.bindir']\n\
                 bin_dir = 'DIR/verifiers'\n[plugins.'io.containerd.cri.v1.images']\n{keys}\n"
            );
            node.write(name, &text.replace("DIR", &node.directory.path().to_string_lossy()));
            node.write("verifiers/policy", "");
            node.restart_with(name);
            nodes.push(node);
        }
    }
    nodes
}

impl Fixture {
    /// Installs as the releases did that made every node pull locally.
    fn install_as_released(&mut self, shares: bool, has_snapshotter: bool) {
        if shares {
            let mut edits = Edits::default();
            edits
                .share(&self.containerd, &self.dump(), PullMode::Local)
                .expect("planned");
            edits.write(&mut self.journal).expect("written");
            self.journal.kept.pulls = Some(Selection {
                all: true,
                ..Selection::default()
            });
        }
        if has_snapshotter {
            let changes = self
                .containerd
                .additions(&self.snapshotter, Stage::Selected, PullMode::Local)
                .expect("planned");
            self.journal.apply(Reader::Containerd, &changes).expect("written");
        }
        self.journal.kept.has_snapshotter = has_snapshotter;
        self.journal.kept.pull_mode = Some(PullMode::LocalForHosts);
        assert!(self.dump().is_local());
    }

    fn verifier_fix(&self) -> Option<&'static str> {
        pull_mode::idle_verifiers(&self.containerd, &self.dump(), &self.journal)
            .expect("checked")?
            .fix
    }

    fn follow_mode(&mut self) -> Dump {
        let edits = Edits::follow_mode(&self.containerd, &self.dump(), &self.journal).expect("planned");
        edits.write(&mut self.journal).expect("written");
        self.dump()
    }
}

#[test]
fn local_pulls_stay_local() {
    for keys in [
        "discard_unpacked_layers = true",
        "disable_snapshot_annotations = false",
        "max_concurrent_downloads = 9",
    ] {
        for mut node in nodes(keys) {
            assert!(node.install().is_local(), "{keys}");
            assert_eq!(node.plan(Stage::Selected).changes, [], "{keys}");
            assert_eq!(node.verifier_fix(), None, "{keys}");
        }
    }
}

#[test]
fn key_that_was_set_by_hand_stays_and_is_reported() {
    for mut node in nodes("snapshotter = 'nydus'\ndisable_snapshot_annotations = false") {
        assert!(node.install().is_local());
        assert!(
            node.verifier_fix()
                .is_some_and(|fix| fix.contains("remove disable_snapshot_annotations"))
        );
    }
}

#[test]
fn upgrade_restores_transfer_unless_hosts_are_lost() {
    for (path, folder, shares, has_snapshotter, restores) in [
        ("DIR/a", "a", false, true, true),
        ("DIR/a:DIR/b", "unrelated", false, true, true),
        ("DIR/a:DIR/b", "a", false, true, false),
        ("DIR/a:DIR/b", "a", true, true, true),
        ("DIR/a:DIR/b", "b", true, true, false),
        ("DIR/a:DIR/b", "a", true, false, true),
        ("DIR/a:DIR/b", "b", true, false, false),
    ] {
        for mut node in nodes(&format!("registry.config_path = '{path}'")) {
            let case = format!("{path}, {folder}, {shares}, {has_snapshotter}, {:?}", node.containerd);
            let before = node.dump().0.text();
            node.write(&format!("{folder}/r.example/hosts.toml"), "");
            node.install_as_released(shares, has_snapshotter);
            assert!(node.verifier_fix().is_some(), "{case}");
            for _ in 0..2 {
                if has_snapshotter {
                    node.install();
                } else {
                    node.set_config_path().expect("planned");
                }
                assert_eq!(node.dump().is_local(), !restores, "{case}");
            }
            assert!(!shares || !config_path::is_missing(&node.dump()), "{case}");
            assert_eq!(
                node.verifier_fix().is_some_and(|fix| fix.contains("config_path")),
                !restores,
                "{case}"
            );
            let edits = Edits::retire(&node.containerd, &node.journal, Stage::Absent).expect("planned");
            edits.write(&mut node.journal).expect("written");
            assert_eq!(node.dump().0.text(), before, "{case}");
        }
    }
}

#[test]
fn snapshotter_can_replace_a_released_mirror() {
    for mut node in nodes("registry.config_path = 'DIR/a:DIR/b'") {
        node.install_as_released(true, false);
        node.journal.kept.pulls = None;
        assert!(!node.install().is_local());
    }
}

#[test]
fn regenerated_file_keeps_the_hosts_of_a_list() {
    for mut node in nodes("registry.config_path = 'DIR/a:DIR/b'") {
        node.write("b/r.example/hosts.toml", "");
        node.install_as_released(false, true);
        for _ in 0..2 {
            node.retire();
            assert!(node.install().is_local());
        }
    }
}

#[test]
fn annotations_follow_the_operators_later_keys() {
    for mut node in nodes("registry.config_path = 'DIR/a'") {
        assert!(!node.install().is_local());
        node.write(
            "conf.d/a.toml",
            "version = 3\n[plugins.'io.containerd.cri.v1.images'.registry.configs.r.auth]\nusername = 'u'\n",
        );
        assert_eq!(node.follow_mode().cri_switch(settings::NO_ANNOTATIONS), Some(false));
        node.write("conf.d/a.toml", "version = 3\n");
        assert!(!node.follow_mode().is_local());
    }
}

#[test]
fn chosen_overlayfs_is_told_from_a_replaced_section() {
    let choice = "version = 3\n[plugins.'io.containerd.cri.v1.images']\nsnapshotter = 'overlayfs'\n";
    for mut node in nodes("") {
        node.install();
        node.journal.kept.has_snapshotter = true;
        node.journal.kept.socket = node.snapshotter.address.clone();
        for (rest, is_lost) in [("", false), ("disable_snapshot_annotations = true\n", true)] {
            node.write("conf.d/zzz.toml", &[choice, rest].concat());
            let found = crate::reapply::has_lost_snapshotter(&node.containerd, &node.journal, &node.dump());
            assert_eq!(found.expect("checked"), is_lost);
        }
    }
}

#[test]
fn annotations_of_a_later_installer_stay() {
    for mut node in nodes("") {
        node.install();
        let name = node.containerd.config.display().to_string();
        let key = "images']\ndisable_snapshot_annotations = false";
        node.write(&name, &node.read(&name).replace("images']", key));
        assert!(node.follow_mode().is_local() && node.install().is_local());
        node.retire();
        assert!(node.read(&name).contains(key));
    }
}

#[test]
fn unpack_entries_of_overlayfs_are_copied() {
    let entry = "[[plugins.'io.containerd.transfer.v1.local'.unpack_config]]\nplatform = 'linux/riscv64'\n\
                 snapshotter = 'overlayfs'\nlayer_types = ['own/type']";
    for mut node in nodes(entry) {
        let dump = node.install().0.text();
        assert_eq!(
            [dump.matches("linux/riscv64").count(), dump.matches("own/type").count()],
            [2, 2],
            "{dump}"
        );
    }
}

#[test]
fn edit_by_another_program_is_not_overwritten() {
    for mut node in all() {
        let edits = node.plan(Stage::Selected);
        node.write("config.toml", DEBIAN);
        assert!(
            edits
                .write(&mut node.journal)
                .expect_err("refused")
                .to_string()
                .contains("another program")
        );
        assert_eq!(node.read("config.toml"), DEBIAN);
    }
}
