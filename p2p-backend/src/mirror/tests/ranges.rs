//! Compares range responses with slices of the content.

use std::sync::OnceLock;

use proptest::prelude::*;

use super::*;

#[derive(Debug, Clone)]
enum Asked {
    Nothing,
    Between(u64, u64),
    From(u64),
    Last(u64),
}

impl Asked {
    fn header(&self) -> Option<String> {
        match self {
            Self::Nothing => None,
            Self::Between(first, last) => Some(format!("bytes={first}-{last}")),
            Self::From(first) => Some(format!("bytes={first}-")),
            Self::Last(count) => Some(format!("bytes=-{count}")),
        }
    }

    /// Returns the expected offset and bytes; none if the range is unsatisfiable.
    fn of<'c>(&self, content: &'c [u8]) -> Option<(usize, &'c [u8])> {
        let size = content.len();
        let (start, end) = match *self {
            Self::Nothing => (0, size),
            Self::Between(first, last) => (first as usize, (last as usize + 1).min(size)),
            Self::From(first) => (first as usize, size),
            Self::Last(count) => (size.saturating_sub(count as usize), size),
        };
        content
            .get(start..end)
            .filter(|slice| !slice.is_empty())
            .map(|slice| (start, slice))
    }
}

const SIZE: u64 = 5 * MIB as u64 + 12_345;

fn offset() -> impl Strategy<Value = u64> {
    let edges = (0..7_u64, 0..5_u64).prop_map(|(piece, near)| (piece * MIB as u64 + near).saturating_sub(2));
    prop_oneof![3 => edges, 2 => 0..SIZE + 1000, 1 => Just(SIZE - 1), 1 => Just(SIZE)]
}

fn asked() -> impl Strategy<Value = Asked> {
    prop_oneof![
        1 => Just(Asked::Nothing),
        6 => (offset(), offset()).prop_map(|(one, other)| Asked::Between(one.min(other), one.max(other))),
        2 => offset().prop_map(Asked::From),
        2 => offset().prop_map(Asked::Last),
    ]
}

struct Fixture {
    runtime: tokio::runtime::Runtime,
    node: Node,
    path: String,
    content: Vec<u8>,
    _origin: MockRegistry,
    _dir: tempfile::TempDir,
}

fn fixture() -> &'static Fixture {
    static FIXTURE: OnceLock<Fixture> = OnceLock::new();
    FIXTURE.get_or_init(|| {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let content = random_bytes(SIZE as usize, 6);
        let origin = MockRegistry::start();
        let path = origin.blob("a", &content);
        let node = runtime.block_on(Node::start(dir.path(), &origin, ""));
        Fixture {
            runtime,
            node,
            path,
            content,
            _origin: origin,
            _dir: dir,
        }
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn range_response_matches_slice(asked in asked(), refetch in any::<bool>()) {
        let fixture = fixture();
        fixture.runtime.block_on(async {
            let mut request = fixture.node.get(&fixture.path);
            if let Some(header) = asked.header() {
                request = request.header("Range", header);
            }
            if refetch {
                // Half of the answers come over the registry again, half from the cache.
                request = request.header("X-Shoal-No-Peer", "1");
            }
            let (status, headers, body) = send(request).await;
            let header_text = |name: &str| headers.get(name).map(|value| value.to_str().unwrap().to_owned());
            match (asked.of(&fixture.content), &asked) {
                (Some((_, slice)), Asked::Nothing) => {
                    assert_eq!(status, 200);
                    assert!(body == slice);
                }
                (Some((start, slice)), _) => {
                    assert_eq!(status, 206);
                    assert!(body == slice);
                    let range = format!("bytes {start}-{}/{SIZE}", start + slice.len() - 1);
                    assert_eq!(header_text("content-range"), Some(range));
                }
                (None, _) => {
                    assert_eq!(status, 416);
                    assert_eq!(header_text("content-range"), Some(format!("bytes */{SIZE}")));
                }
            }
            assert_eq!(header_text("content-length"), Some(body.len().to_string()));
        });
    }
}
