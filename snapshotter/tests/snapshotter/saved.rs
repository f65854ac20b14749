//! Roots that earlier releases have written, as `tests/fixtures/README.md` describes them.

use std::fs;

use nydus_test_support::saved;

use crate::fixture::{self, Fixture, mounted, none};
use crate::golden::{Golden, LAYERS};

#[tokio::test]
async fn saved_roots_open_whole() {
    let Some(nydusd) = fixture::nydusd() else { return };
    let golden = Golden::unpack();
    // Only the saved cache has the image's data.
    for blob in LAYERS.map(|blob| golden.blobs().join(blob)) {
        let length = blob.metadata().expect("a blob").len();
        fs::write(blob, vec![0; length as usize]).expect("written");
    }

    for release in saved::RELEASES {
        let mut fixture = Fixture::unstarted(&nydusd, &golden.template(), &[]);
        saved::unpack(release, "snapshotter", &fixture.root());
        for start in ["migrates", "is migrated"] {
            fixture.start().await;
            let container = mounted(&fixture.mounts("lazy").await.expect("mounted"));
            golden.compare(container.path());
            assert_eq!(fs::read(container.path().join("own")).expect("kept"), b"lazy");

            let plain = mounted(&fixture.prepare(start, "layer", none()).await.expect("prepared"));
            assert_eq!(fs::read(plain.path().join("file")).expect("kept"), b"plain");
            assert_eq!(fixture.stat("layer").await.expect("known").labels["kept"], "yes");
            assert!(fixture.root().join("version").exists(), "{release}: {}", fixture.log());
            drop((container, plain));
            fixture.stop().await;
        }
    }
}
