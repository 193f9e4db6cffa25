//! Retries at startup, for a server that may still be starting. The containers of a Helm release,
//! for example, all start at the same time.

use std::fmt::Display;
use std::time::Duration;

use crate::clock;

/// The pause between two attempts.
const PAUSE: Duration = Duration::from_secs(1);

/// Calls `attempt` until it succeeds, it fails with a permanent error, or `timeout` has elapsed.
/// Transient errors are logged. Cancel safe.
pub(crate) async fn patiently<T, E: Display>(
    timeout: Duration,
    is_transient: impl Fn(&E) -> bool,
    mut attempt: impl AsyncFnMut() -> Result<T, E>,
) -> Result<T, E> {
    let deadline = clock::now() + timeout;
    loop {
        match attempt().await {
            Err(error) if is_transient(&error) && deadline.left() >= PAUSE => {
                tracing::warn!(%error, "trying again in a second");
                tokio::time::sleep(PAUSE).await;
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
    async fn tries(timeout: Duration, results: &[Result<u8, &'static str>]) -> (usize, String) {
        let mut attempts = 0;
        let result = patiently(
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
    async fn it_retries_temporary_errors_until_the_limit() {
        let minute = Duration::from_mins(1);

        let (attempts, result) = tries(minute, &[Err("transient"), Ok(7)]).await;
        assert_eq!((attempts, result.as_str()), (2, "Ok(7)"));

        let (attempts, result) = tries(minute, &[Err("permanent"), Ok(7)]).await;
        assert_eq!((attempts, result.as_str()), (1, r#"Err("permanent")"#));

        let (attempts, result) = tries(Duration::ZERO, &[Err("transient"), Ok(7)]).await;
        assert_eq!((attempts, result.as_str()), (1, r#"Err("transient")"#));

        let (attempts, _) = tries(PAUSE + PAUSE / 2, &[Err("transient")]).await;
        assert_eq!(attempts, 2);
    }
}
