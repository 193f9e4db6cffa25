//! Tests of the connection management that all backends share, in simulated time.

use std::{future::pending, sync::atomic::AtomicBool};

use super::*;

/// A fake cluster with two members. Each connection is just the sequence number of its dial.
#[derive(Default)]
struct Cluster {
    dials: AtomicU32,
    is_down: AtomicBool,
}

impl Dialer for Cluster {
    type Connection = u32;

    fn members(&self) -> usize {
        2
    }

    async fn dial(&self, _: usize, _: &CancellationToken) -> Result<u32, BackendError> {
        let number = self.dials.fetch_add(1, Ordering::Relaxed);
        sleep(Duration::from_millis(10)).await;
        if self.is_down.load(Ordering::Relaxed) {
            return Err(error(ErrorCategory::Connection, CallOutcome::Unknown));
        }
        Ok(number)
    }

    async fn probe(_: &OpenConnection<u32>) -> bool {
        true
    }
}

fn link() -> ConnectionManager<Cluster> {
    ConnectionManager::to(Cluster::default(), Arc::default())
}

fn error(category: ErrorCategory, outcome: CallOutcome) -> BackendError {
    BackendError::new(category, outcome, "it failed")
}

#[tokio::test(start_paused = true)]
async fn callers_share_an_attempt_that_outlives_them() {
    let manager = link();
    let impatient = timeout(Duration::from_millis(1), manager.connection());
    assert!(impatient.await.is_err());

    let (one, other) = tokio::join!(manager.connection(), manager.connection());
    assert_eq!((**one.unwrap(), **other.unwrap()), (0, 0));

    manager.disconnect();
    assert!(manager.current().is_none());
    assert_eq!(**manager.connection().await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_server_that_is_down_gets_few_attempts() {
    let manager = link();
    manager.dial().is_down.store(true, Ordering::Relaxed);

    let start = Instant::now();
    while start.elapsed() < Duration::from_mins(1) {
        let error = manager.connection().await.err().unwrap();
        assert_eq!(error.outcome(), CallOutcome::NotApplied);
        sleep(Duration::from_millis(1)).await;
    }

    let dials = manager.dial().dials.load(Ordering::Relaxed);
    assert!((120..400).contains(&dials), "{dials}");

    manager.dial().is_down.store(false, Ordering::Relaxed);
    assert!(timeout(backoff::LAST * 2, manager.opened()).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_call_on_a_silent_connection_is_repeated_in_a_sixth_of_the_ttl() {
    let manager = link();
    manager.note(Duration::from_secs(3));
    let start = Instant::now();

    let call = manager.call(|open| async move {
        if **open == 0 {
            open.awaits(pending::<()>()).await;
        }
        Ok(**open)
    });
    let result = call.await.unwrap();

    assert_eq!((result.response, result.is_repeated), (1, true));
    let took = start.elapsed().as_millis();
    assert!((500..550).contains(&took), "{took} ms");
}

#[tokio::test(start_paused = true)]
async fn silence_is_found_also_if_each_call_gives_up_early() {
    let manager = link();
    let open = manager.connection().await.unwrap();

    for _ in 0..20 {
        let call = open.awaits(pending::<()>());
        assert!(timeout(Duration::from_millis(100), call).await.is_err());
    }

    assert!(!open.is_in_use());
}

#[tokio::test(start_paused = true)]
async fn a_slow_connection_is_used_again_while_no_other_can_be_made() {
    let manager = link();
    let open = manager.connection().await.unwrap();
    manager.dial().is_down.store(true, Ordering::Relaxed);

    open.awaits(sleep(Duration::from_secs(2))).await;
    assert!(!open.is_in_use());

    assert_eq!(**manager.connection().await.unwrap(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_connection_without_calls_is_not_silent() {
    let manager = link();
    let open = manager.connection().await.unwrap();

    open.awaits(sleep(Duration::from_millis(900))).await;
    sleep(Duration::from_mins(1)).await;

    assert!(open.is_in_use());
}

#[tokio::test(start_paused = true)]
async fn an_outcome_is_unknown_if_that_of_either_call_is() {
    use CallOutcome::{NotApplied, Unknown};
    for (outcomes, expected) in [
        ([NotApplied, Unknown], Unknown),
        ([Unknown, NotApplied], Unknown),
        ([NotApplied, NotApplied], NotApplied),
    ] {
        let manager = link();
        let call = manager.call(|open| async move {
            open.discard();
            Err::<(), _>(error(ErrorCategory::Unavailable, outcomes[**open as usize]))
        });

        assert_eq!(call.await.err().unwrap().outcome(), expected);
    }
}
