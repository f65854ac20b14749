//! Routes to a bucket through mirrors that have it as a source.

use nydus_rafs::BlobId;
use nydus_registry::Urgency;
use nydus_test_support::sources::content::Content;
use nydus_test_support::stores::bucket::{Bucket, Key, NAME, REGION};
use nydus_test_support::stores::seaweed::Seaweed;
use serde_json::{Value, json};

use super::{MIB, cluster, source, url};
use crate::node::Node;
use crate::objects::{get, put, route, with};

/// Starts two nodes whose sources are named like their buckets in `urls`.
fn two_nodes(urls: &[(&str, String)]) -> Vec<Node> {
    cluster(&vec![
        urls.iter()
            .map(|(name, url)| source(name, "files", url))
            .collect::<String>();
        2
    ])
}

/// Returns the table of a bucket that is read through the source `name` of `node`.
fn through(table: Value, node: &Node, name: &str) -> Value {
    with(
        table,
        json!({"mirrors": [{"host": url(node, &format!("/files/{name}"))}]}),
    )
}

#[tokio::test]
#[ignore = "quiet: bounds egress, which rises if a busy node is taken for a slow one"]
async fn cluster_reads_a_private_bucket_once() {
    let kinds = [("s3", "s3", REGION), ("oss1", "oss", ""), ("oss4", "oss", REGION)];
    let buckets = kinds.map(|(_, kind, _)| Bucket::start(kind).unwrap());
    let urls = kinds
        .iter()
        .zip(&buckets)
        .map(|((name, ..), bucket)| (*name, format!("{}/{NAME}/", bucket.server.url())));
    let nodes = two_nodes(&urls.collect::<Vec<_>>());
    let blob = "b".parse::<BlobId>().unwrap();
    for (seed, ((name, kind, region), bucket)) in (0..).zip(kinds.into_iter().zip(&buckets)) {
        let content = Content::noise(seed, 3 * MIB).bytes();
        bucket.put("a b/b", &content);
        for (number, node) in nodes.iter().enumerate() {
            // Each node has a key of its own, as with roles.
            let id = format!("node{number}");
            let token = format!("hidden/token+{number}");
            bucket.state().keys.insert(
                id.clone(),
                Key {
                    secret: "s".into(),
                    token: token.clone(),
                    is_expired: false,
                },
            );
            let changes = json!({"region": region, "object_prefix": "a b/", "access_key_id": id,
                "access_key_secret": "s", "session_token": token});
            let table = through(with(bucket.config(), changes), node, name);
            let route = route(kind, table.clone());
            for start in (0..3 * MIB).step_by(MIB as usize / 2) {
                let served = route
                    .read_from(&blob, start..start + MIB / 2, Urgency::Demand, Default::default())
                    .await;
                let served = served.unwrap();
                assert!(
                    served.from_mirror && served.bytes == content[start as usize..][..MIB as usize / 2],
                    "{name}"
                );
            }
            assert_eq!(route.size(&blob).await.unwrap(), 3 * MIB);

            let wrong = crate::objects::route(kind, with(table, json!({"access_key_secret": "wrong"})));
            assert!(
                wrong.read(&blob, 0..1, Urgency::Demand).await.unwrap_err().is_denied(),
                "{name}: cached, but private"
            );
            assert!(!node.log().contains("hidden"), "{}", node.log());
        }
        // Each node checks its caller's signature with one byte, and asks for the current size with another.
        assert_eq!(bucket.server.state().sent, 3 * MIB + 4, "{name}");
    }

    let unknown = route("s3", through(buckets[0].config(), &nodes[0], "unknown"));
    buckets[0].put("b", "direct");
    let served = unknown
        .read_from(&blob, 0..6, Urgency::Demand, Default::default())
        .await
        .unwrap();
    assert_eq!((served.from_mirror, served.bytes), (false, "direct".into()));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "tool: SeaweedFS"]
async fn real_server_serves_two_nodes_and_refuses_bad_keys() {
    let Some(server) = Seaweed::start().unwrap() else {
        return;
    };
    let size = 40 * MIB + 1;
    let blob = "b".parse::<BlobId>().unwrap();
    let content = Content::noise(1, size).bytes();
    let prefix = json!({"object_prefix": "a b+ü/"});
    let table = with(server.config(), prefix.clone());
    let client = nydus_registry::store::Bucket::parse("s3", &table.to_string()).unwrap();
    assert_eq!(client.size("b").await.unwrap(), None);
    for bytes in [&[], &content[..100], &content[..]] {
        put(&client, "b", bytes).await.unwrap();
        assert!(get(&client, "b").await == bytes);
    }

    let nodes = two_nodes(&[("blobs", format!("http://{}/{NAME}/", server.endpoint))]);
    let session = with(server.session(false).unwrap(), prefix.clone());
    for (node, table) in nodes.iter().zip([table.clone(), session.clone()]) {
        let route = route("s3", through(table, node, "blobs"));
        let served = route
            .read_from(&blob, 0..size, Urgency::Demand, Default::default())
            .await
            .unwrap();
        assert!(served.from_mirror && served.bytes == content, "{}", node.log());
    }
    let received: u64 = nodes
        .iter()
        .map(|node| node.metric("nydus_p2p_sources_fetched_bytes_total{name=\"blobs\"}"))
        .sum();
    assert!(
        (size..=size * 101 / 100).contains(&received),
        "{received} bytes have left the bucket"
    );

    let read = async |table| route("s3", table).read(&blob, 1..9, Urgency::Demand).await;
    assert_eq!(read(session).await.unwrap(), content[1..9]);
    let wrong = |key: &str| with(table.clone(), json!({key: "wrong"}));
    let expired = with(server.session(true).unwrap(), prefix);
    for table in [wrong("access_key_id"), wrong("access_key_secret"), expired] {
        let error = read(through(table, &nodes[0], "blobs")).await.unwrap_err();
        assert!(error.is_denied(), "{error}");
        println!("{error}");
    }

    server.throttle(true).unwrap();
    let route = route("s3", table);
    let error = route
        .read(&blob, 1..9, Urgency::Prefetch)
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("503"), "{error}");
    let waiting = tokio::spawn(async move { route.read(&blob, 1..9, Urgency::Demand).await });
    server.throttle(false).unwrap();
    assert_eq!(waiting.await.unwrap().unwrap(), content[1..9]);
}
