//! Object stores: the client that writes, and routes that read. Every configuration has a key, so no test reaches the
//! credential chain.

use std::net::Ipv4Addr;
use std::time::Duration;

use nydus_rafs::BlobId;
use nydus_registry::store::Bucket as Client;
use nydus_registry::{Backend, Route, RouteOptions, SourceError, Urgency};
use nydus_test_support::sources::answer::Answer;
use nydus_test_support::sources::content::Content;
use nydus_test_support::sources::server::{Fault, Response, Server};
use nydus_test_support::stores::bucket::{Bucket, Key, REGION};
use nydus_test_support::stores::signature::Signature;
use serde_json::{Value, json};

use crate::objects::{get, put, route, with};

/// Three parts, of which the last is short.
const LARGE: u64 = (32 << 20) + 17;

fn client(kind: &str, table: &Value) -> Client {
    Client::parse(kind, &table.to_string()).unwrap()
}

fn blob() -> BlobId {
    "b".parse().unwrap()
}

async fn read(route: &Route) -> Result<bytes::Bytes, SourceError> {
    route.read(&blob(), 2..5, Urgency::Demand).await
}

/// The mocks are the judges of the client's signatures, and the examples of the providers' manuals are the judges of
/// the mocks.
#[test]
fn mocks_accept_the_published_signatures() {
    let empty = "x-amz-content-sha256: e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
    let s3 = "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY";
    let examples: [(&str, &str, &[&str], &str); 4] = [
        (
            "GET",
            "/test.txt",
            &[
                "Host: examplebucket.s3.amazonaws.com",
                "Range: bytes=0-9",
                empty,
                "x-amz-date: 20130524T000000Z",
                "Authorization: AWS4-HMAC-SHA256 Credential=AKIAIOSFODNN7EXAMPLE/20130524/us-east-1/s3/aws4_request,\
                 SignedHeaders=host;range;x-amz-content-sha256;x-amz-date,\
                 Signature=f0e8bdb87c964420e857bd35b5d6ed310bd44f0170aba48dd91039c6036bdb41",
            ],
            s3,
        ),
        (
            "GET",
            "/test.txt?X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Credential=AKIAIOSFODNN7EXAMPLE%2F20130524%2Fus-east-1%2Fs3%2F\
             aws4_request&X-Amz-Date=20130524T000000Z&X-Amz-Expires=86400&X-Amz-SignedHeaders=host\
             &X-Amz-Signature=aeeed9bbccd4d02ee5c0109b86d86835f995330da4c265957d157751f604d404",
            &["Host: examplebucket.s3.amazonaws.com"],
            s3,
        ),
        (
            "PUT",
            "/oss-example/nelson",
            &[
                "Content-MD5: ODBGOERFMDMzQTczRUY3NUE3NzA5QzdFNUYzMDQxNEM=",
                "Content-Type: text/html",
                "Date: Thu, 17 Nov 2005 18:49:58 GMT",
                "X-OSS-Meta-Author: foo@bar.com",
                "X-OSS-Magic: abracadabra",
                "Authorization: OSS 44CF9590006BF252F707:26NBxoKdsyly4EDv6inkoDft/yA=",
            ],
            "OtxrzxIsfpFjA7SwPzILwy8Bw21TLhquhboDYROV",
        ),
        (
            "GET",
            "/examplebucket/exampleobject?x-oss-additional-headers=host&x-oss-credential=testid%2F20241203%2Fcn-hangzhou%2Foss\
             %2Faliyun_v4_request&x-oss-date=20241203T032307Z&x-oss-expires=86400&x-oss-signature-version=OSS4-HMAC-SHA256\
             &x-oss-signature=a9ad2ce702a93c7c36ace35dd4e1b80cb76a999c890d7dfe78ff342a23dac8e0",
            &["Host: examplebucket.oss-cn-hangzhou.aliyuncs.com"],
            "yourAccessKeySecret",
        ),
    ];
    let server = Server::start(Ipv4Addr::LOCALHOST.into(), |_| Response::new(200)).unwrap();
    for (method, target, headers, secret) in examples {
        Answer::to(method, &format!("{}{target}", server.url()), headers).unwrap();
        let signature = Signature::of(&server.take_requests()[0]).unwrap();
        assert!(
            signature.is_made_with(secret) && !signature.is_made_with("other"),
            "{signature:?}"
        );
    }
}

#[tokio::test]
async fn objects_round_trip() {
    let large = Content::noise(1, LARGE).bytes();
    for (kind, region) in [("s3", REGION), ("oss", ""), ("oss", REGION)] {
        let bucket = Bucket::start(kind).unwrap();
        let key = Key {
            secret: "s".into(),
            token: "t/+=".into(),
            is_expired: false,
        };
        bucket.state().keys.insert("temporary".into(), key);
        let changes = json!({"region": region, "object_prefix": "a b+ü/", "access_key_id": "temporary",
            "access_key_secret": "s", "session_token": "t/+="});
        let client = client(kind, &with(bucket.config(), changes));
        assert_eq!(client.size("b").await.unwrap(), None);
        for bytes in [&[], &large[..10], &large[..]] {
            put(&client, "b", bytes).await.unwrap();
            assert!(
                bucket.get("a b+ü/b").unwrap() == bytes && get(&client, "b").await == bytes,
                "{kind} {region}"
            );
        }
        assert_eq!(
            bucket
                .server
                .take_requests()
                .iter()
                .filter(|it| it.target.contains("partNumber"))
                .count(),
            3
        );
        let route = Route::open(client.backend(), RouteOptions::default()).unwrap();
        assert_eq!((&read(&route).await.unwrap()[..], route.kind()), (&large[2..5], kind));
        assert_eq!(route.size(&blob()).await.unwrap(), LARGE);
        route.confirm(&blob()).await.unwrap();
    }
}

#[tokio::test]
async fn directory_is_a_bucket() {
    let dir = tempfile::tempdir().unwrap();
    let client = client("localfs", &json!({"dir": dir.path().join("new")}));
    assert_eq!(client.size("b").await.unwrap(), None);
    put(&client, "b", b"0123456789").await.unwrap();
    assert_eq!(get(&client, "b").await, b"0123456789");
    assert_eq!(std::fs::read_dir(dir.path().join("new")).unwrap().count(), 1);
    assert!(
        client
            .read("b", 8..11)
            .await
            .unwrap_err()
            .to_string()
            .contains("has 10 bytes")
    );
    assert!(
        put(&client, "../b", b"")
            .await
            .unwrap_err()
            .contains("not the name of an object")
    );
}

#[tokio::test]
async fn bucket_with_object_lock_takes_objects_and_parts() {
    let bucket = Bucket::start("s3").unwrap();
    bucket.state().has_object_lock = true;
    for (name, size) in [("whole", 10), ("parts", (16 << 20) + 1)] {
        let bytes = Content::noise(2, size).bytes();
        put(&client("s3", &bucket.config()), name, &bytes).await.unwrap();
        assert!(bucket.get(name) == Some(bytes), "{name}");
    }
}

#[tokio::test]
async fn upload_is_retried_or_aborted() {
    let bucket = Bucket::start("s3").unwrap();
    let large = Content::noise(2, (16 << 20) + 1).bytes();
    let client = client("s3", &bucket.config());
    bucket.fail(1, "partNumber=2", 403, "AccessDenied");
    let error = put(&client, "b", &large).await.unwrap_err();
    assert!(
        error.contains("cannot write b in bucket blobs") && error.contains("AccessDenied"),
        "{error}"
    );
    assert!(bucket.state().uploads.is_empty() && bucket.get("b").is_none());
    for (of, status, code) in [
        ("partNumber=2", 503, "SlowDown"),
        ("POST /blobs/b?uploadId", 200, "InternalError"),
    ] {
        bucket.state().objects.clear();
        bucket.fail(1, of, status, code);
        put(&client, "b", &large).await.unwrap();
        assert!(
            bucket.get("b").unwrap() == large && bucket.state().failure.as_ref().unwrap().times == 0,
            "{code}"
        );
    }
}

#[tokio::test]
async fn refusals_are_final_and_name_the_fix() {
    let bucket = Bucket::start("s3").unwrap();
    bucket.put("b", "0123456789");
    let key = Key {
        secret: "hidden".into(),
        token: "hidden-token".into(),
        is_expired: true,
    };
    bucket.state().keys.insert("old".into(), key);
    let expired = json!({"access_key_id": "old", "access_key_secret": "hidden", "session_token": "hidden-token"});
    for (changes, code, fix) in [
        (
            json!({"access_key_secret": "hidden-wrong"}),
            "SignatureDoesNotMatch",
            "access_key_id",
        ),
        (json!({"access_key_id": "other"}), "InvalidAccessKeyId", "access_key_id"),
        (expired, "ExpiredToken", "session_token"),
        (json!({"bucket_name": "other"}), "NoSuchBucket", "bucket"),
        (json!({"object_prefix": "other/"}), "NoSuchKey", "prefix"),
    ] {
        let table = with(bucket.config(), changes);
        let error = read(&route("s3", table.clone())).await.unwrap_err();
        assert_eq!(
            (error.is_missing(), error.is_denied()),
            (code.starts_with("No"), !code.starts_with("No")),
            "{error}"
        );
        let other = client("s3", &table).read("b", 0..1).await.unwrap_err();
        assert_eq!(bucket.server.take_requests().len(), 2, "{code}");
        for text in [format!("{error}"), format!("{other}")] {
            assert!(
                text.contains(code) && text.rsplit("; ").next().unwrap().contains(fix),
                "{text}"
            );
        }
        assert!(
            !format!("{error} {error:?} {other} {other:?}").contains("hidden"),
            "{error:?}"
        );
    }
}

#[tokio::test]
async fn reads_outlast_faults_until_the_deadline() {
    let bucket = Bucket::start("s3").unwrap();
    bucket.put("b", "0123456789");
    let route = route("s3", bucket.config());
    bucket.fail(3, "GET", 503, "SlowDown");
    assert_eq!(read(&route).await.unwrap(), "234");
    assert_eq!(bucket.server.take_requests().len(), 4);
    bucket.server.state().fault = Some(Fault::Cut(3));
    assert_eq!(read(&route).await.unwrap(), "234");
    assert_eq!(bucket.server.take_requests().len(), 2);

    bucket.fail(usize::MAX, "GET", 503, "SlowDown");
    let options = RouteOptions {
        deadline: Duration::from_millis(500),
        ..RouteOptions::default()
    };
    let route = Route::open(&Backend::from_parts("s3", bucket.config()).unwrap(), options).unwrap();
    assert!(matches!(read(&route).await, Err(SourceError::Deadline { .. })));
}

#[tokio::test]
async fn http_proxy_reads_from_a_url_or_a_socket() {
    let server = Server::start(Ipv4Addr::LOCALHOST.into(), |request| match &*request.target {
        "/ns/blobs/b" | "/" => Response::file(request, &Content::of("0123456789")),
        _ => Response::new(404),
    })
    .unwrap();
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("s");
    let address = server.address;
    let listener = tokio::net::UnixListener::bind(&socket).unwrap();
    tokio::spawn(async move {
        while let Ok((mut caller, _)) = listener.accept().await {
            let mut server = tokio::net::TcpStream::connect(address).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut caller, &mut server).await });
        }
    });
    for addr in [json!(server.url()), json!(socket)] {
        let route = route("http-proxy", json!({"addr": addr, "path": "/ns/blobs"}));
        assert_eq!(
            (read(&route).await.unwrap(), route.size(&blob()).await.unwrap()),
            ("234".into(), 10)
        );
    }
    assert!(
        read(&route("http-proxy", json!({"addr": server.url()})))
            .await
            .unwrap_err()
            .is_missing()
    );
}

#[tokio::test]
async fn proxy_gets_the_signed_request() {
    // The bucket answers for the proxy, so only a request through the proxy finds it.
    let bucket = Bucket::start("oss").unwrap();
    bucket.put("b", "0123456789");
    let proxy = Server::start(Ipv4Addr::LOCALHOST.into(), move |request| {
        let Some(path) = request.target.strip_prefix("http://blobs.oss.invalid/") else {
            return Response::new(502);
        };
        let headers = ["authorization", "date"].map(|name| format!("{name}: {}", request.header(name)));
        let answer = Answer::to(
            "GET",
            &format!("{}/blobs/{path}", bucket.server.url()),
            &[&headers[0], &headers[1]],
        );
        Response::file(request, &Content::of(answer.unwrap().body))
    })
    .unwrap();
    let changes = json!({"scheme": "https", "endpoint": "oss.invalid",
        "proxy": {"url": proxy.url(), "use_http": true, "fallback": false}});
    let route = route("oss", with(Bucket::start("oss").unwrap().config(), changes));
    assert_eq!(read(&route).await.unwrap(), "234");
}
