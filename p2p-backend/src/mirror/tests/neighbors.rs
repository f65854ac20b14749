//! Two repositories that have the same blob.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn silent_repository_holds_up_no_caller_of_another() {
    // The first has not authorized its caller, the second has, and the third has begun to send.
    for (mode, is_authorized) in [(Mode::Stall, false), (Mode::Stall, true), (Mode::Gated, true)] {
        let dir = tempfile::tempdir().unwrap();
        let origin = MockRegistry::start();
        let content = random_bytes(3 * MIB, 91);
        let [silent, sound] = ["silent", "sound"].map(|repository| origin.blob(repository, &content));
        origin.only("silent", "Bearer first");
        let node = Node::start(dir.path(), &origin, LONG_TIMEOUTS).await;
        if is_authorized {
            let head = node.request(Method::HEAD, &silent).bearer_auth("first");
            assert_eq!(send(head).await.0, 200);
        }
        origin.confine_modes("silent");
        origin.set(mode);

        let first = tokio::spawn(send(node.get(&silent).bearer_auth("first")));
        let has_asked = async || origin.count("GET") > 0;
        wait::until_async("the first read", has_asked).await.unwrap();
        assert!(node.whole(&sound).await == content);
        origin.set(Mode::Plain);
        assert!(first.await.unwrap().2 == content);
    }
}
