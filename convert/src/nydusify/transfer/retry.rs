//! Retries of transient registry errors.

use std::time::Duration;

use anyhow::Context as _;

use super::location::LocationError;

/// Attempts per transfer.
pub(crate) const MAX_ATTEMPTS: u32 = 5;

/// Returns the delay before retry number `attempt` (from 1). The registry's `Retry-After` takes precedence.
pub(crate) fn retry_delay(attempt: u32, retry_after: Option<Duration>) -> Duration {
    retry_after
        .unwrap_or(Duration::from_millis(500 << attempt.min(5)))
        .min(Duration::from_secs(60))
}

/// Runs `request`, and retries transient errors.
pub(crate) async fn with_retry<T>(
    what: &str,
    mut request: impl AsyncFnMut() -> Result<T, LocationError>,
) -> anyhow::Result<T> {
    let mut attempt = 0;
    loop {
        match request().await {
            Ok(answer) => return Ok(answer),
            Err(error) => {
                attempt += 1;
                if attempt >= MAX_ATTEMPTS || !error.is_transient() {
                    return Err(error).with_context(|| what.to_owned());
                }
                tracing::warn!(%error, attempt, "{what} failed; retrying");
                tokio::time::sleep(retry_delay(attempt, error.retry_after())).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_delay_doubles_and_caps_retry_after() {
        let delays: Vec<u64> = (1..MAX_ATTEMPTS)
            .map(|attempt| retry_delay(attempt, None).as_secs())
            .collect();
        assert_eq!(delays, [1, 2, 4, 8]);
        assert_eq!(
            [30, 3600].map(|seconds| retry_delay(1, Some(Duration::from_secs(seconds))).as_secs()),
            [30, 60]
        );
    }
}
