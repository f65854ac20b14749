use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;

use super::*;

const GIB: u64 = 1 << 30;

/// A root directory, and a `/proc` whose processes live in it.
struct Node(tempfile::TempDir);

impl Node {
    fn new(files: &[(&str, &str)]) -> Self {
        let node = Self(tempfile::tempdir().unwrap());
        files.iter().for_each(|(path, text)| node.write(path, text));
        node
    }

    fn path(&self, path: &str) -> PathBuf {
        self.0.path().join(path.trim_start_matches('/'))
    }

    fn write(&self, path: &str, text: &str) {
        fs::create_dir_all(self.path(path).parent().unwrap()).unwrap();
        fs::write(self.path(path), text).unwrap();
    }

    fn start(&self, pid: u32, line: &str) {
        let name = line.split(' ').next().unwrap();
        self.write(&format!("proc/{pid}/comm"), &format!("{name}\n"));
        self.write(&format!("proc/{pid}/cmdline"), &(line.replace(' ', "\0") + "\0"));
        self.set_status(pid, 0, &pid.to_string());
        symlink("/bin/sh", self.path(&format!("proc/{pid}/exe"))).unwrap();
        self.write(&format!("proc/{pid}/cgroup"), "0::/system.slice/k3s.service\n");
        symlink(self.0.path(), self.path(&format!("proc/{pid}/root"))).unwrap();
    }

    fn set_status(&self, pid: u32, user: u32, ids: &str) {
        let own = fs::read_to_string("/proc/self/status").unwrap();
        let others = own
            .lines()
            .filter(|line| !line.starts_with("Uid:") && !line.starts_with("NSpid:"));
        let others = Vec::from_iter(others).join("\n");
        self.write(
            &format!("proc/{pid}/status"),
            &format!("{others}\nUid:\t{user}\t0\t0\t0\nNSpid:\t{ids}\n"),
        );
    }

    fn search(&self) -> Search {
        Search::within(&self.path("proc"))
    }
}

/// Returns the four thresholds in GiB of 100.
fn percents(kubelet: &Kubelet, file_system: Option<FileSystem>) -> [u64; 4] {
    let found = kubelet.thresholds(file_system, 100 * GIB);
    [
        found.eviction,
        found.eviction_end,
        found.collection,
        found.collection_end,
    ]
    .map(|bytes| bytes / GIB)
}

fn effective(line: &str, files: &[(&str, &str)]) -> [u64; 4] {
    let node = Node::new(files);
    node.start(7, line);
    let kubelet = node.search().run().unwrap();
    assert!(!kubelet.source.contains("assumed"), "{}", kubelet.source);
    percents(&kubelet, None)
}

#[test]
fn partial_map_drops_the_defaults_unless_it_merges_them() {
    for (file, eviction) in [
        ("", 15),
        ("\u{feff}kind: KubeletConfiguration\r\nevictionHard:\r\n", 15),
        (r#"{"evictionHard": {"nodefs.available": "10%"}}"#, 10),
        ("evictionHard: {memory.available: 100Mi}", 0),
        ("evictionHard: {}", 0),
        (
            "{evictionHard: {nodefs.available: 5%}, mergeDefaultEvictionSettings: true}",
            15,
        ),
        (
            "{evictionHard: {imagefs.available: 5%}, mergeDefaultEvictionSettings: true}",
            10,
        ),
        ("evictionHard: {nodefs.available: 0%, imagefs.available: 100%}", 0),
        ("evictionHard: {nodefs.available: 7Gi, imagefs.available: 2.5%}", 7),
        ("evictionHard: {nodefs.available: '3.3e9'}", 3),
        ("evictionHard: {nodefs.available: 4400M}", 4),
        ("evictionSoft: {nodefs.available: 25%}", 25),
    ] {
        let found = effective("kubelet --config /k.yaml", &[("k.yaml", file)]);
        assert_eq!(found, [eviction, eviction, 16, 20], "{file}");
    }
}

#[test]
fn drop_ins_merge_in_order_and_flags_replace() {
    let files = [
        ("k.yaml", "imageGCHighThresholdPercent: 70"),
        ("k.d/10.conf", "evictionHard: {imagefs.available: 30%}"),
        ("k.d/20/deep.conf", "evictionHard: {imagefs.available: null}"),
        ("k.d/30.conf", "evictionMinimumReclaim: {nodefs.available: 2Gi}"),
        ("k.d/40.conf.bak", "evictionHard: {nodefs.available: 90%}"),
    ];
    let with = |flags: &str| effective(&format!("kubelet --config=k.yaml --config-dir /k.d{flags}"), &files);
    assert_eq!(with(""), [10, 12, 31, 20]);
    assert_eq!(with(" --eviction-hard=memory.available<1Gi"), [0, 0, 31, 20]);
    assert_eq!(with(" --eviction-hard="), [0, 0, 31, 20]);
    assert_eq!(
        with(" --eviction_hard imagefs.available<8% --eviction-hard=nodefs.available<3%,pid.available<9%"),
        [8, 8, 31, 20]
    );
    assert_eq!(with(" --image-gc-high-threshold=100"), [10, 12, 0, 0]);
    assert_eq!(effective("kubelet --image-gc-low-threshold 60", &[]), [15, 15, 16, 40]);
}

#[test]
fn kubelet_within_a_distribution_has_its_settings() {
    let drop_in = (
        "var/lib/rancher/k3s/agent/etc/kubelet.conf.d/00-k3s-defaults.conf",
        "evictionHard: {imagefs.available: 5%, nodefs.available: 5%}",
    );
    let config = (
        "etc/rancher/k3s/config.yaml",
        "kubelet-arg: [eviction-hard=nodefs.available<12%]",
    );
    let replaced = ("etc/rancher/k3s/config.yaml.d/a.yaml", "kubelet-arg: max-pods=9");
    let unit = (
        "etc/systemd/system/k3s.service",
        "ExecStart=/usr/local/bin/k3s \\\n server \\\n '--kubelet-arg' \\\n 'eviction-hard=nodefs.available\\<2%' \\\n",
    );
    assert_eq!(effective("k3s-server", &[]), [5, 15, 16, 20]);
    assert_eq!(effective("k3s-server", &[drop_in]), [5, 5, 16, 20]);
    assert_eq!(effective("k3s-agent", &[drop_in, config]), [12, 12, 16, 20]);
    assert_eq!(effective("k3s-agent", &[config, replaced]), [5, 15, 16, 20]);
    assert_eq!(effective("k3s-server", &[unit]), [2, 12, 16, 20]);

    let args =
        "--eviction-hard=\"memory.available<100Mi,nodefs.available<1Gi\"\n#--eviction-soft=nodefs.available<9Gi\n";
    assert_eq!(
        effective("kubelite --kubelet-args-file=/args", &[("args", args)]),
        [1, 1, 16, 20]
    );
}

#[test]
fn each_threshold_applies_to_its_own_file_system() {
    let node = Node::new(&[("etc/containerd/config.toml", "root = '/images'"), ("pods/x", "")]);
    symlink("/dev", node.path("images")).unwrap();
    let [pods, images, other] = [&node.path("pods"), Path::new("/dev"), Path::new("/proc")].map(FileSystem::of);
    let all = [pods.ok(), images.ok(), other.ok()];
    let on_each = || {
        let kubelet = node.search().run().unwrap();
        all.map(|file_system| percents(&kubelet, file_system))
    };
    node.start(7, "kubelet --root-dir=/pods");
    assert_eq!(on_each(), [[15, 15, 16, 20]; 3], "the images may be anywhere");
    node.start(8, "containerd");
    assert_eq!(on_each(), [[10, 10, 0, 0], [15, 15, 16, 20], [0; 4]]);
}

#[test]
fn only_the_nodes_own_kubelet_counts_and_is_followed() {
    let node = Node::new(&[]);
    let mut search = node.search();
    node.start(5, "kubelet --eviction-hard=nodefs.available<50%");
    node.set_status(5, 1000, "5");
    node.start(6, "kubelet --eviction-hard=nodefs.available<60%");
    node.set_status(6, 0, "6\t1");
    node.start(7, "kubelet --version");
    assert_eq!(search.run(), None);

    node.start(8, "kubelet --eviction-hard=nodefs.available<10%");
    assert_eq!(search.run().unwrap().source, "set by --eviction-hard");
    fs::remove_dir_all(node.path("proc/8")).unwrap();
    node.start(9, "kubelet --eviction-hard=nodefs.available<20%");
    assert_eq!(percents(&search.run().unwrap(), None)[0], 20);
}

#[test]
fn lower_threshold_counts_only_after_a_restart() {
    let node = Node::new(&[]);
    let mut search = node.search();
    let mut after_edit = |text: &str| {
        node.write("k.yaml", text);
        percents(&search.run().unwrap(), None)[0]
    };
    let with = |percent: u8| format!("evictionHard: {{nodefs.available: {percent}%}}");
    node.start(7, "kubelet --config /k.yaml");
    assert_eq!([25, 10, 30].map(|percent| after_edit(&with(percent))), [25, 25, 30]);
    assert_eq!(after_edit("evictionHard: ["), 25);
    node.write("proc/7/stat", &fs::read_to_string("/proc/self/stat").unwrap());
    assert_eq!(after_edit(&with(10)), 10, "another process has its ID");
}

#[test]
fn further_documents_and_repeated_keys_are_read_as_by_kubelet() {
    let hard = "evictionHard: {nodefs.available: 25%}\n";
    for text in [
        format!("---\n{hard}---\n"),
        format!("{hard}---\nevictionHard: {{nodefs.available: 5%}}\n"),
        format!("maxPods: 1\nevictionHard: {{nodefs.available: 5%}}\n{hard}maxPods: 2\n"),
    ] {
        assert_eq!(
            effective("kubelet --config /k.yaml", &[("k.yaml", &text)])[0],
            25,
            "{text}"
        );
    }
}

#[test]
fn runtime_that_starts_after_kubelet_is_found() {
    let node = Node::new(&[("var/lib/containerd/x", ""), ("var/lib/kubelet/x", "")]);
    let mut search = node.search();
    let other = FileSystem::of(Path::new("/proc")).unwrap();
    node.start(7, "kubelet");
    assert!(search.run().unwrap().watches(other));
    node.start(8, "containerd");
    assert!((0..20).any(|_| !search.run().unwrap().watches(other)));
}

#[test]
fn unreadable_settings_are_named_and_give_the_defaults() {
    for (text, why) in [
        (None, "No such file"),
        (Some("evictionHard: ["), "not valid YAML"),
        (
            Some("evictionHard: {nodefs.available: much}"),
            r#"has "much" for nodefs"#,
        ),
    ] {
        let node = Node::new(&Vec::from_iter(text.map(|text| ("k.yaml", text))));
        node.start(7, "kubelet --config /k.yaml");
        let kubelet = node.search().run().unwrap();
        assert!(kubelet.source.contains(why), "{}", kubelet.source);
        assert_eq!(percents(&kubelet, None), [15, 15, 16, 20]);

        node.write("told.json", &serde_json::to_string(&kubelet).unwrap());
        assert_eq!(Kubelet::load(&node.path("told.json")), kubelet);
    }
}
