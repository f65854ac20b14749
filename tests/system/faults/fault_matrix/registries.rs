//! Faults of registries, token services and blob stores.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use axum::http::StatusCode;
use nydus_test_support::wait;
use nydus_tests::registry::auth_proxy::AuthProxy;
use nydus_tests::registry::auth_quirk::{AuthQuirk, H2Fault};
use nydus_tests::registry::fault_injector::ResponseFault;
use nydus_tests::registry::response_quirk::ResponseQuirk;
use nydus_tests::registry::throttling_proxy::Disconnect;

use super::image;
use super::probe::{Probe, Read, expect_ok};

/// A connection without acknowledgements is abandoned after 3.3 s; waiting for a response would take 10 s.
const QUICK_LIMIT: Duration = Duration::from_secs(8);

#[derive(Debug, Clone, Copy)]
pub(crate) enum Fault {
    /// In the responses of the blob store.
    Store(ResponseFault),
    /// In the registry's responses to blob requests.
    Registry(ResponseFault),
    /// In redirects, challenges or tokens.
    Auth(AuthQuirk),
    /// The store rejects the URLs issued so far.
    RevokedUrls(StatusCode),
    /// Idle connections break.
    Cut(Disconnect),
}

/// The expected effect on a read.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Expect {
    /// It succeeds.
    Correct,
    /// It fails, with a warning that contains this text.
    Fails(&'static str),
    /// It succeeds quickly, and no source is marked unreachable.
    Quick,
    /// It waits until the fault ends.
    Waits,
    /// It may fail, but the retry succeeds.
    MayFail,
}

use Expect::{Correct, Fails, MayFail, Quick, Waits};
use Fault::{Auth, Cut, Registry, RevokedUrls, Store};

const fn status(code: u16) -> StatusCode {
    match StatusCode::from_u16(code) {
        Ok(status) => status,
        Err(_) => panic!("no status"),
    }
}

const fn with_quirk(quirk: ResponseQuirk) -> Fault {
    Store(ResponseFault::Quirk(quirk))
}

pub(crate) type Case = (&'static str, Fault, Expect);

pub(crate) const CASES: &[Case] = &[
    ("redirect by 301", Auth(AuthQuirk::Redirects(status(301))), Correct),
    ("redirect by 302", Auth(AuthQuirk::Redirects(status(302))), Correct),
    ("redirect by 303", Auth(AuthQuirk::Redirects(status(303))), Correct),
    ("redirect by 308", Auth(AuthQuirk::Redirects(status(308))), Correct),
    ("relative redirect", Auth(AuthQuirk::Relative), Correct),
    ("redirects over three hops", Auth(AuthQuirk::Hops(3)), Correct),
    ("endless redirects", Auth(AuthQuirk::Hops(1000)), Fails("redirect")),
    ("store URL answers 400", RevokedUrls(status(400)), Correct),
    ("store URL answers 401", RevokedUrls(status(401)), Correct),
    ("store URL answers 403", RevokedUrls(status(403)), Correct),
    ("store URL answers 404", RevokedUrls(status(404)), Correct),
    ("store URL answers 410", RevokedUrls(status(410)), Correct),
    (
        "store answers 403",
        Store(ResponseFault::Status(status(403))),
        Fails("403"),
    ),
    (
        "store answers 416",
        Store(ResponseFault::Status(status(416))),
        Fails("416"),
    ),
    (
        "registry answers 404",
        Registry(ResponseFault::Status(status(404))),
        Fails("404"),
    ),
    (
        "registry answers 403",
        Registry(ResponseFault::Status(status(403))),
        Fails("403"),
    ),
    ("HTML with 200", with_quirk(ResponseQuirk::Html), Fails("login page")),
    ("Content-Encoding", with_quirk(ResponseQuirk::Encoded), Fails("ncod")),
    // Without a usable range response, the client reads the whole blob.
    ("no Content-Range", with_quirk(ResponseQuirk::NoContentRange), Correct),
    (
        "wrong Content-Range",
        with_quirk(ResponseQuirk::OtherContentRange),
        Fails("were asked for"),
    ),
    ("chunked body", with_quirk(ResponseQuirk::Chunked), Correct),
    (
        "body until the end of the connection",
        with_quirk(ResponseQuirk::UntilClose),
        Correct,
    ),
    (
        "endless body",
        with_quirk(ResponseQuirk::Endless),
        Fails("push the image again"),
    ),
    ("ranges ignored", with_quirk(ResponseQuirk::Whole), Correct),
    (
        "wrong Docker-Content-Digest",
        with_quirk(ResponseQuirk::OtherDigest),
        Correct,
    ),
    ("no Docker-Content-Digest", with_quirk(ResponseQuirk::NoDigest), Correct),
    ("401 without challenge", Auth(AuthQuirk::NoChallenge), Correct),
    (
        "401 with several challenges",
        Auth(AuthQuirk::SeveralChallenges),
        Correct,
    ),
    ("401 without quotes", Auth(AuthQuirk::Unquoted), Correct),
    ("401 with several scopes", Auth(AuthQuirk::SeveralScopes), Correct),
    ("user and password instead of tokens", Auth(AuthQuirk::Basic), Correct),
    ("token service refuses POST", Auth(AuthQuirk::NoPosts), Correct),
    ("tokens without expires_in", Auth(AuthQuirk::NoExpiry), Correct),
    ("tokens with an old issued_at", Auth(AuthQuirk::IssuedLongAgo), Correct),
    (
        "429 until a date from the token service",
        Auth(AuthQuirk::TokensLimited),
        Waits,
    ),
    (
        "429 until a date from the store",
        Store(ResponseFault::RetryAfterDate),
        Waits,
    ),
    (
        "429 until a date from the registry",
        Registry(ResponseFault::RetryAfterDate),
        Waits,
    ),
    (
        "429 for some seconds from the store",
        Store(ResponseFault::RetryAfter(2)),
        Waits,
    ),
    (
        "429 for some seconds from the registry",
        Registry(ResponseFault::RetryAfter(2)),
        Waits,
    ),
    ("429 alone", Store(ResponseFault::Status(status(429))), Waits),
    ("503 from the store", Store(ResponseFault::Status(status(503))), Waits),
    (
        "502 from the registry",
        Registry(ResponseFault::Status(status(502))),
        Waits,
    ),
    ("bodies truncated", Store(ResponseFault::Truncated(70_000)), Waits),
    ("HTTP/2", Auth(AuthQuirk::Http2(H2Fault::None)), Correct),
    ("HTTP/2 with GOAWAY", Auth(AuthQuirk::Http2(H2Fault::GoAway)), Correct),
    (
        "HTTP/2 with RST_STREAM",
        Auth(AuthQuirk::Http2(H2Fault::ResetStream)),
        Correct,
    ),
    (
        "HTTP/2 with RST_STREAM in bodies",
        Auth(AuthQuirk::Http2(H2Fault::ResetBody)),
        Correct,
    ),
    (
        "HTTP/2 that is silent",
        Auth(AuthQuirk::Http2(H2Fault::Silent)),
        MayFail,
    ),
    ("idle connections reset", Cut(Disconnect::Reset), Quick),
    ("idle connections closed", Cut(Disconnect::Closed), Quick),
    ("idle connections silent", Cut(Disconnect::Silent), Quick),
];

impl Fault {
    fn begin(self, proxy: &AuthProxy) -> Result<()> {
        match self {
            Store(response_fault) => proxy.store_faults().set(response_fault),
            Registry(response_fault) => proxy.registry_faults().set(response_fault),
            Auth(quirk) => proxy.set_quirk(quirk),
            RevokedUrls(status) => proxy.revoke_urls(status),
            Cut(disconnect) => proxy.break_connections(disconnect)?,
        }
        match self {
            // A client with a valid store URL would bypass the registry.
            Registry(_)
            | Auth(AuthQuirk::Redirects(_) | AuthQuirk::Relative | AuthQuirk::Hops(_) | AuthQuirk::Http2(_)) => {
                proxy.revoke_urls(StatusCode::FORBIDDEN);
            }
            Auth(_) => {
                proxy.revoke_urls(StatusCode::FORBIDDEN);
                proxy.revoke();
            }
            _ => {}
        }
        Ok(())
    }

    fn end(self, proxy: &AuthProxy) {
        proxy.store_faults().set(ResponseFault::None);
        proxy.registry_faults().set(ResponseFault::None);
        proxy.set_quirk(AuthQuirk::None);
        if matches!(self, Auth(AuthQuirk::Http2(_))) {
            proxy.revoke_urls(StatusCode::FORBIDDEN);
        }
    }

    /// Whether hits by mirrors are counted separately. Only nydusd handles tokens.
    fn is_for_mirrors(self) -> bool {
        matches!(
            self,
            Store(_)
                | Registry(_)
                | RevokedUrls(_)
                | Auth(AuthQuirk::Redirects(_) | AuthQuirk::Relative | AuthQuirk::Hops(_))
        )
    }

    /// Returns the number of hits: in total, and by mirrors.
    fn hits(self, proxy: &AuthProxy) -> (u64, u64) {
        let counters = &proxy.counters;
        match self {
            Store(_) => (proxy.store_faults().hits(), proxy.store_faults().mirror_hits()),
            Registry(_) => (proxy.registry_faults().hits(), proxy.registry_faults().mirror_hits()),
            Auth(_) | RevokedUrls(_) => (
                counters.quirks.load(Ordering::Relaxed),
                counters.mirror_quirks.load(Ordering::Relaxed),
            ),
            Cut(_) => (counters.blobs.load(Ordering::Relaxed), 0),
        }
    }
}

/// Runs one case, with reads on every node.
pub(crate) async fn run_case(case: Case, proxy: &AuthProxy, probes: &mut [Probe], blobs: &[String]) -> Result<()> {
    // Warm up tokens, redirects and connections.
    let mut files = Vec::new();
    for probe in probes.iter_mut() {
        let warm = probe.next();
        probe.recovers(warm).await.context("before")?;
        files.push(probe.next());
        probe.mark_log();
    }
    let mut outcome = inject_and_read(case, proxy, probes, &files, blobs).await;
    // If the mirror had the file cached, it never hit the fault: retry with another file.
    for _ in 0..image::FILES {
        if !matches!(outcome, Ok(None)) {
            break;
        }
        case.1.end(proxy);
        files = probes.iter_mut().map(Probe::next).collect();
        outcome = inject_and_read(case, proxy, probes, &files, blobs).await;
    }
    case.1.end(proxy);
    let outcome = outcome.context("during");
    for (probe, file) in probes.iter().zip(&files) {
        probe.recovers(*file).await.context("after")?;
    }
    println!("{}: {}", case.0, outcome?.context("the mirror never hit the fault")?);
    Ok(())
}

/// Injects the fault and reads the files. Returns `None` if the mirror did not hit it.
async fn inject_and_read(
    (_, fault, expect): Case,
    proxy: &AuthProxy,
    probes: &[Probe],
    files: &[usize],
    blobs: &[String],
) -> Result<Option<String>> {
    let before = fault.hits(proxy);
    fault.begin(proxy)?;
    let begin = Instant::now();
    let reads = futures::future::join_all(probes.iter().zip(files).map(|(probe, file)| probe.read_cold(*file)));
    let ends = async {
        if matches!(expect, Waits) {
            // A fault for mirrors may never be hit.
            let is_over = async || fault.hits(proxy) != before || begin.elapsed() >= Duration::from_secs(10);
            wait::until_async("a hit", is_over)
                .await
                .expect("it has a limit of its own");
            // The length of the fault.
            tokio::time::sleep(Duration::from_millis(300)).await;
            fault.end(proxy);
        }
    };
    let (reads, ()) = tokio::join!(reads, ends);
    let took = begin.elapsed();
    let (all, mirrors) = fault.hits(proxy);
    if fault.is_for_mirrors() && mirrors == before.1 {
        return Ok(None);
    }
    let mut outcome = String::new();
    for ((probe, read), file) in probes.iter().zip(reads).zip(files) {
        let read = read?;
        outcome += &format!(
            "{} {}, ",
            probe.name,
            if matches!(read, Read::Correct) { "ok" } else { "failed" }
        );
        match (expect, read) {
            (Fails(word), Read::Failed(_)) => probe.expect_logged(&[&proxy.host, word], blobs)?,
            (Fails(_), Read::Correct) => bail!("{}: the read should have failed\n{}", probe.name, probe.recent_log()),
            (Quick, Read::Correct) => {
                ensure!(
                    took < QUICK_LIMIT,
                    "{}: it took {took:.1?}\n{}",
                    probe.name,
                    probe.recent_log()
                );
                let blamed = probe.recent_log().contains("blob source unreachable");
                ensure!(
                    !blamed,
                    "{}: a source was marked unreachable:\n{}",
                    probe.name,
                    probe.recent_log()
                );
            }
            (MayFail, Read::Failed(_)) => drop(probe.recovers(*file).await?),
            (_, read) => expect_ok(read, probe)?,
        }
    }
    ensure!(all > before.0, "the fault was never hit");
    Ok(Some(format!(
        "{outcome}in {took:.1?}; hit {} times, {} of them by the mirror",
        all - before.0,
        mirrors - before.1
    )))
}
