//! Tests of the connection management that all backends share, in simulated time.

use std::{future::pending, sync::atomic::AtomicBool};

use tokio::time::sleep;

use super::*;

/// A fake cluster with two members. Each connection is just the sequence number of its dial.
#[derive(Default)]
struct FakeCluster {
    dials: AtomicU32,
    is_down: AtomicBool,
    /// Whether a dial takes much longer than a probe. Otherwise it is faster.
    is_overloaded: AtomicBool,
    /// All connections with a lower number are outdated.
    first_valid: AtomicU32,
}

impl Dialer for FakeCluster {
    type Connection = u32;

    const SERVER: &'static str = "fake";

    fn member_count(&self) -> usize {
        2
    }

    async fn dial(&self, _: usize, _: &CancellationToken) -> Result<u32, BackendError> {
        let number = self.dials.fetch_add(1, Ordering::Relaxed);
        sleep(Duration::from_millis(10)).await;
        if self.is_overloaded.load(Ordering::Relaxed) {
            sleep(Duration::from_secs(5)).await;
        }
        if self.is_down.load(Ordering::Relaxed) {
            return Err(error(ErrorCategory::Connection, CallOutcome::Unknown));
        }
        Ok(number)
    }

    fn is_outdated(&self, number: &u32) -> bool {
        *number < self.first_valid.load(Ordering::Relaxed)
    }

    async fn probe(_: &OpenConnection<u32>) -> bool {
        sleep(Duration::from_millis(15)).await;
        true
    }
}

fn new_manager() -> ConnectionManager<FakeCluster> {
    ConnectionManager::with_dialer(FakeCluster::default(), Arc::default())
}

fn error(category: ErrorCategory, outcome: CallOutcome) -> BackendError {
    BackendError::new(category, outcome, "it failed")
}

#[tokio::test(start_paused = true)]
async fn callers_share_a_connection_attempt_that_outlives_them() {
    let manager = new_manager();
    let cancelled = timeout(Duration::from_millis(1), manager.connection());
    assert!(cancelled.await.is_err());

    let (one, other) = tokio::join!(manager.connection(), manager.connection());
    assert_eq!((**one.unwrap(), **other.unwrap()), (0, 0));

    manager.disconnect();
    assert!(manager.current().is_none());
    assert_eq!(**manager.connection().await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn connection_attempts_back_off_while_the_server_is_down() {
    let manager = new_manager();
    manager.dialer().is_down.store(true, Ordering::Relaxed);

    let start = Instant::now();
    while start.elapsed() < Duration::from_mins(1) {
        let error = manager.connection().await.err().unwrap();
        assert_eq!(error.outcome(), CallOutcome::NotApplied);
        sleep(Duration::from_millis(1)).await;
    }

    let dials = manager.dialer().dials.load(Ordering::Relaxed);
    assert!((120..400).contains(&dials), "{dials}");

    manager.dialer().is_down.store(false, Ordering::Relaxed);
    assert!(
        timeout(backoff::MAX_DELAY * 2, manager.wait_until_connected())
            .await
            .is_ok()
    );
}

#[tokio::test(start_paused = true)]
async fn a_call_on_a_silent_connection_is_repeated_in_a_sixth_of_the_ttl() {
    let manager = new_manager();
    manager.record_ttl(Duration::from_secs(3));
    let start = Instant::now();

    let call = manager.call(|connection| async move {
        if **connection == 0 {
            connection.track_response(pending::<()>()).await;
        }
        Ok(**connection)
    });
    let result = call.await.unwrap();

    assert_eq!((result.response, result.is_repeated), (1, true));
    let took = start.elapsed().as_millis();
    assert!((500..550).contains(&took), "{took} ms");
}

#[tokio::test(start_paused = true)]
async fn silence_is_detected_even_if_every_call_gives_up_early() {
    let manager = new_manager();
    let connection = manager.connection().await.unwrap();

    for _ in 0..20 {
        let call = connection.track_response(pending::<()>());
        assert!(timeout(Duration::from_millis(100), call).await.is_err());
    }

    assert!(!connection.is_in_use());
}

#[tokio::test(start_paused = true)]
async fn a_slow_connection_is_reused_while_no_other_can_be_opened() {
    let manager = new_manager();
    let connection = manager.connection().await.unwrap();
    manager.dialer().is_down.store(true, Ordering::Relaxed);

    connection
        .track_response(sleep(Duration::from_secs(2)))
        .await;
    assert!(!connection.is_in_use());

    assert_eq!(**manager.connection().await.unwrap(), 0);
}

/// Returns a manager whose first connection has gone silent, and whose dials are slow.
async fn overloaded_manager() -> ConnectionManager<FakeCluster> {
    let manager = new_manager();
    let connection = manager.connection().await.unwrap();
    let cluster = manager.dialer();
    cluster.is_overloaded.store(true, Ordering::Relaxed);

    let slow_response = sleep(Duration::from_secs(2));
    connection.track_response(slow_response).await;
    assert!(connection.is_slow());
    manager
}

#[tokio::test(start_paused = true)]
async fn a_connection_that_is_outdated_during_its_revival_is_not_reused() {
    let manager = overloaded_manager().await;
    let outdate = async {
        sleep(Duration::from_millis(1)).await;
        manager.dialer().first_valid.store(1, Ordering::Relaxed);
    };

    let (connection, ()) = tokio::join!(manager.connection(), outdate);
    assert_ne!(**connection.unwrap(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_discarded_slow_connection_is_closed_while_the_dials_fail() {
    let manager = overloaded_manager().await;
    manager.dialer().is_down.store(true, Ordering::Relaxed);
    manager.start_connecting();
    let slow = Arc::downgrade(&manager.silent().unwrap());
    slow.upgrade().unwrap().discard();

    assert!(manager.connection().await.is_err());
    assert!(slow.upgrade().is_none());
}

#[tokio::test(start_paused = true)]
async fn a_slow_connection_is_reused_if_it_responds_during_the_dial() {
    let manager = overloaded_manager().await;
    assert_eq!(**manager.connection().await.unwrap(), 0);

    sleep(Duration::from_mins(1)).await;
    assert_eq!(**manager.connection().await.unwrap(), 0);
    assert_eq!(manager.dialer().dials.load(Ordering::Relaxed), 2);
}

/// Servers often stall before they fail.
#[tokio::test(start_paused = true)]
async fn silence_is_detected_early_after_a_stall_or_a_slow_dial() {
    let after_stall = overloaded_manager().await;
    let with_slow_dial = new_manager();
    let cluster = with_slow_dial.dialer();
    cluster.is_overloaded.store(true, Ordering::Relaxed);

    for manager in [after_stall, with_slow_dial] {
        let connection = manager.connection().await.unwrap();
        let ttl = Duration::from_secs(10);
        manager.record_ttl(ttl);

        connection.track_response(sleep(ttl / 3)).await;
        assert!(connection.is_slow());
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_connection_that_is_discarded_during_the_dial_is_not_reused() {
    let manager = overloaded_manager().await;
    let discard = async {
        sleep(Duration::from_millis(5)).await;
        manager.silent().unwrap().discard();
    };

    let (connection, ()) = tokio::join!(manager.connection(), discard);
    assert_eq!(**connection.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_response_that_arrived_during_a_stall_is_not_silence() {
    let manager = new_manager();
    let connection = manager.connection().await.unwrap();

    // The clock jumps past the timeout. The response then needs a few turns to reach its caller.
    connection
        .track_response(async {
            tokio::time::advance(Duration::from_mins(1)).await;
            for _ in 0..2 {
                tokio::task::yield_now().await;
            }
        })
        .await;

    sleep(Duration::from_millis(1)).await;
    assert!(connection.is_in_use());
}

#[tokio::test(start_paused = true)]
async fn the_debug_log_follows_a_connection() {
    // If there is only one subscriber, tracing lets the first thread that reaches an event decide
    // for good whether it is enabled. That may be the thread of another test, which has none.
    let silent = tracing_subscriber::fmt().with_max_level(tracing::level_filters::LevelFilter::OFF);
    let _second_subscriber = tracing::Dispatch::new(silent.finish());

    let log = tempfile::NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt()
        .with_max_level(tracing::Level::DEBUG)
        .with_ansi(false)
        .with_writer(Arc::new(log.reopen().unwrap()));
    let _default = tracing::subscriber::set_default(subscriber.finish());

    let manager = new_manager();
    let connection = manager.connection().await.unwrap();
    manager.dialer().is_down.store(true, Ordering::Relaxed);
    let slow_response = sleep(Duration::from_secs(2));
    connection.track_response(slow_response).await;
    manager.connection().await.unwrap().discard();

    let log = std::fs::read_to_string(log).unwrap();
    let label = format!("connection={} ", connection.label());
    let lines: Vec<_> = log.lines().filter(|it| it.contains(&label)).collect();
    let events = [
        "opened",
        "stopped responding",
        "replacing",
        "recovered",
        "discarded",
    ];
    assert_eq!(lines.len(), events.len(), "{log}");
    for (line, event) in lines.iter().zip(events) {
        assert!(line.contains(event), "{log}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_connection_without_calls_is_not_silent() {
    let manager = new_manager();
    let connection = manager.connection().await.unwrap();

    connection
        .track_response(sleep(Duration::from_millis(900)))
        .await;
    sleep(Duration::from_mins(1)).await;

    assert!(connection.is_in_use());
}

#[tokio::test(start_paused = true)]
async fn a_repeated_call_has_an_unknown_outcome_if_either_copy_has() {
    use CallOutcome::{NotApplied, Unknown};
    for (outcomes, expected) in [
        ([NotApplied, Unknown], Unknown),
        ([Unknown, NotApplied], Unknown),
        ([NotApplied, NotApplied], NotApplied),
    ] {
        let manager = new_manager();
        let call = manager.call(|connection| async move {
            connection.discard();
            Err::<(), _>(error(
                ErrorCategory::Unavailable,
                outcomes[**connection as usize],
            ))
        });

        assert_eq!(call.await.err().unwrap().outcome(), expected);
    }
}
