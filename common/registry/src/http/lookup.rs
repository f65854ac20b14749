//! Looks up the name of a host, with a second resolver for the time in which the system's fails.
//!
//! In a pod the system's is the cluster's DNS, whose own image may have to come through the mirror.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use futures::future::{BoxFuture, Either, select};
use nydus_host::sync::lock;
use tokio::time::{Instant, timeout};

/// The head start of the preferred resolver.
const HEAD_START: Duration = Duration::from_millis(500);
/// How long a silent system resolver comes second. Each of its lookups holds a thread until it times out.
const DEMOTION: Duration = Duration::from_secs(30);

type Found = io::Result<Vec<IpAddr>>;

static FALLBACK: OnceLock<Fallback> = OnceLock::new();

struct Fallback {
    resolve: Box<dyn Fn(String) -> BoxFuture<'static, Found> + Send + Sync>,
    preferred_until: Mutex<Option<Instant>>,
}

/// Gives all clients of this process a second resolver, unless they have one.
pub fn add_fallback_resolver(resolve: impl Fn(String) -> BoxFuture<'static, Found> + Send + Sync + 'static) {
    FALLBACK.get_or_init(|| Fallback {
        resolve: Box::new(resolve),
        preferred_until: Mutex::default(),
    });
}

pub(super) async fn look_up(name: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    let system = async { Ok(tokio::net::lookup_host((name, port)).await?.collect()) };
    match FALLBACK.get() {
        Some(fallback) => fallback.beside(system, name, port).await,
        None => system.await,
    }
}

impl Fallback {
    /// Resolves `name` with the `system` lookup and with the fallback name servers. The preferred one has a head start.
    async fn beside(
        &self,
        system: impl Future<Output = io::Result<Vec<SocketAddr>>>,
        name: &str,
        port: u16,
    ) -> io::Result<Vec<SocketAddr>> {
        let began = Instant::now();
        let is_preferred = lock(&self.preferred_until).is_some_and(|until| began < until);
        let own = async {
            // This block starts only when it is first polled, so a late start means that the system has not answered.
            let is_system_silent = began.elapsed() >= HEAD_START;
            let found = (self.resolve)(name.to_owned()).await?;
            // The fallback goes first for a while, because each silent lookup holds a thread until it times out.
            if is_system_silent {
                tracing::warn!(name, "DNS does not answer; using the fallback name servers");
                *lock(&self.preferred_until) = Some(Instant::now() + DEMOTION);
            }
            Ok(found
                .into_iter()
                .map(|address| SocketAddr::new(address, port))
                .collect())
        };
        if is_preferred {
            first_success(own, system).await
        } else {
            first_success(system, own).await
        }
    }
}

/// If both fail, the error is that of `first`.
async fn first_success<T>(
    first: impl Future<Output = io::Result<T>>,
    second: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    let mut first = pin!(first);
    let mut second = pin!(second);
    let outcome = match timeout(HEAD_START, &mut first).await {
        Ok(outcome) => outcome,
        Err(_) => match select(first, &mut second).await {
            Either::Left((outcome, _)) => outcome,
            Either::Right((Ok(found), _)) => return Ok(found),
            Either::Right((Err(_), first)) => return first.await,
        },
    };
    match outcome {
        Ok(found) => Ok(found),
        Err(error) => second.await.or(Err(error)),
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn fallback_serves_only_while_the_system_fails() {
        let [by_system, by_fallback] = [1, 2].map(|last| SocketAddr::from(([10, 0, 0, last], 1)));
        let resolve = move |name: String| {
            ready(if name == "outside" {
                Ok(vec![by_fallback.ip()])
            } else {
                Err(io::Error::other("second"))
            })
            .boxed()
        };
        let fallback = Fallback {
            resolve: Box::new(resolve),
            preferred_until: Mutex::default(),
        };
        let working = || ready(Ok(vec![by_system]));
        let failing = || ready(Err(io::Error::other("first")));

        assert_eq!(fallback.beside(failing(), "outside", 1).await.unwrap(), [by_fallback]);
        assert_eq!(
            fallback.beside(failing(), "inside", 1).await.unwrap_err().to_string(),
            "first"
        );
        assert_eq!(fallback.beside(working(), "outside", 1).await.unwrap(), [by_system]);

        let began = Instant::now();
        for _ in 0..3 {
            assert_eq!(fallback.beside(pending(), "outside", 1).await.unwrap(), [by_fallback]);
        }
        assert_eq!(began.elapsed(), HEAD_START);
        assert_eq!(fallback.beside(working(), "inside", 1).await.unwrap(), [by_system]);
        tokio::time::advance(DEMOTION).await;
        assert_eq!(fallback.beside(working(), "outside", 1).await.unwrap(), [by_system]);
    }
}
