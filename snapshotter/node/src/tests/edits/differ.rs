//! The settings of the differ.

use super::*;

impl Fixture {
    fn set_differ(&mut self, is_wanted: bool) -> Dump {
        let changes = self
            .containerd
            .differ_changes(&self.journal, is_wanted)
            .expect("planned");
        self.journal.apply(Reader::Containerd, &changes).expect("written");
        self.journal.settle(Reader::Containerd).expect("saved");
        self.dump()
    }
}

#[test]
fn differ_is_set_where_containerd_has_the_hook_and_leaves_no_trace() {
    let own_list = format!("{DEBIAN}[plugins.'io.containerd.service.v1.diff-service']\ndefault = [\"walking\"]\n");
    for text in [DEBIAN, DISCARDING, DOTTED, INLINE, &own_list] {
        for mut fixture in all() {
            fixture.write("config.toml", text);
            fixture.install();
            let version = fixture.containerd.version;

            let dump = fixture.set_differ(true);
            let set = fixture.read("config.toml");
            assert_eq!(dump.pulls_through_differ(), version >= (1, 7), "{version:?}:\n{set}");
            // Docker and BuildKit share the list.
            assert_eq!(
                set.contains(r#"["shoal-differ", "#),
                version >= (1, 7) && dump.is_local(),
                "{version:?}:\n{set}"
            );
            fixture.set_differ(true);
            assert_eq!(fixture.read("config.toml"), set);

            assert!(!fixture.set_differ(false).names_differ());
            assert!(!fixture.read("config.toml").contains("shoal-differ"));
            fixture.set_differ(true);
            fixture.retire();
            assert_eq!(fixture.read("config.toml"), text, "{version:?}");
        }
    }
}
