//! Retries at startup, for a server that may still be starting. The containers of a Helm release,
//! for example, all start at the same time.

use std::fmt::Display;
use std::time::Duration;

use crate::clock;

/// The pause between two attempts.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Calls `attempt` until it succeeds, it fails with a permanent error, or `timeout` has elapsed.
/// Transient errors are logged. Cancel safe.
pub(crate) async fn retry_with_timeout<T, E: Display>(
    timeout: Duration,
    is_transient: impl Fn(&E) -> bool,
    mut attempt: impl AsyncFnMut() -> Result<T, E>,
) -> Result<T, E> {
    let deadline = clock::now() + timeout;
    loop {
        match attempt().await {
            Err(error) if is_transient(&error) && deadline.remaining() >= RETRY_INTERVAL => {
                tracing::warn!(%error, "retrying in one second");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Retries an operation that returns `results` in order, repeating the last one. Returns the
    /// number of attempts and the final result.
    async fn count_attempts(
        timeout: Duration,
        results: &[Result<u8, &'static str>],
    ) -> (usize, String) {
        let mut attempts = 0;
        let result = retry_with_timeout(
            timeout,
            |error| *error == "transient",
            async || {
                let next = results[attempts.min(results.len() - 1)];
                attempts += 1;
                next
            },
        )
        .await;

        (attempts, format!("{result:?}"))
    }

    #[tokio::test]
    async fn transient_errors_are_retried_until_the_timeout() {
        let minute = Duration::from_mins(1);

        let (attempts, result) = count_attempts(minute, &[Err("transient"), Ok(7)]).await;
        assert_eq!((attempts, result.as_str()), (2, "Ok(7)"));

        let (attempts, result) = count_attempts(minute, &[Err("permanent"), Ok(7)]).await;
        assert_eq!((attempts, result.as_str()), (1, r#"Err("permanent")"#));

        let (attempts, result) = count_attempts(Duration::ZERO, &[Err("transient"), Ok(7)]).await;
        assert_eq!((attempts, result.as_str()), (1, r#"Err("transient")"#));

        let (attempts, _) =
            count_attempts(RETRY_INTERVAL + RETRY_INTERVAL / 2, &[Err("transient")]).await;
        assert_eq!(attempts, 2);
    }
}
