//! Tests of how marks are stored.

use std::time::Duration;

use pawl_e2e::harness::{AcquireRequestExt as _, LONG_TTL, done_request, forget_request};
use pawl_lock::{
    FencingToken,
    backend::ErrorCategory,
    mark::{DEFAULT_KEEP, MAX_OCCURRENCES},
};

use super::fixture::{attempt, open_backend_at, start_server};

const MARK_KEY: &str = "pawl:{faults/redis|key/a}:d";
const MINUTE: Duration = Duration::from_mins(1);

#[tokio::test]
async fn the_server_keeps_a_mark_until_its_last_occurrence_expires() {
    let server = start_server(&[]);
    let sidecar = open_backend_at(server.url());
    let hold = attempt();
    let token = sidecar.expect_granted(&hold).await.token;
    let long_keep = Duration::from_hours(400 * 24);

    for (request, lifetime) in [
        (
            done_request(&hold, token, "long", DEFAULT_KEEP),
            DEFAULT_KEEP,
        ),
        (done_request(&hold, token, "short", MINUTE), DEFAULT_KEEP),
        (done_request(&hold, token, "long", long_keep), long_keep),
        (done_request(&hold, token, "short", MINUTE), long_keep),
        (done_request(&hold, token, "long", MINUTE * 5), MINUTE * 5),
        // Only the token remains, to reject the calls that are still in flight.
        (forget_request(&hold, token), MINUTE),
    ] {
        sidecar.expect_applied(&request).await;

        let remaining = Duration::from_millis(server.run(&["PTTL", MARK_KEY]));
        let expected = lifetime.saturating_sub(MINUTE / 2)..=lifetime;
        assert!(expected.contains(&remaining), "{request:?}: {remaining:?}");
    }
}

/// Compares the server's time in the fastest of many batches, which a busy machine does not change.
/// Copying a full mark takes two or three times as long as a short one, and walking it twenty.
#[tokio::test]
async fn reading_a_full_mark_costs_the_server_little_more() {
    const BATCH_SIZE: u64 = 10;
    let server = start_server(&[]);
    let sidecar = open_backend_at(server.url());

    let mut marks = Vec::new();
    for count in [1, MAX_OCCURRENCES / 10, MAX_OCCURRENCES] {
        let hold = attempt().with_key(&format!("runs/{count}"));
        let token = sidecar.expect_granted(&hold).await.token;
        for run in 0..count {
            let request = done_request(&hold, token, &run.to_string(), DEFAULT_KEEP);
            sidecar.expect_applied(&request).await;
        }
        marks.push(hold.key);
    }

    let mut micros = [u64::MAX; 3];
    for _ in 0..30 {
        for (key, fastest) in marks.iter().zip(&mut micros) {
            let before = server.command_stat("evalsha", "usec");
            for _ in 0..BATCH_SIZE {
                assert!(sidecar.is_done(key, "0").await);
            }
            let spent = server.command_stat("evalsha", "usec") - before;
            *fastest = (spent / BATCH_SIZE).min(*fastest);
        }
    }

    println!("microseconds for one run, a tenth of a mark and a full one: {micros:?}");
    // A full mark takes about three times as long as one run. The rest allows for a busy machine.
    assert!(micros.iter().all(|it| *it <= micros[0] * 5), "{micros:?}");
}

#[tokio::test]
async fn an_old_token_from_a_wrong_clock_does_not_block_the_mark() {
    let server = start_server(&[]);
    let sidecar = open_backend_at(server.url());
    let old_mark = format!("pawl1 {} 1000\nme\nmonday\n", FencingToken::MAX);
    let _: String = server.run(&["SET", MARK_KEY, &old_mark]);

    let hold = attempt();
    let token = sidecar.expect_granted(&hold).await.token;

    let request = done_request(&hold, token, "tuesday", LONG_TTL);
    sidecar.expect_applied(&request).await;
}

#[tokio::test]
async fn a_mark_in_an_unknown_format_is_refused_and_never_rewritten() {
    let server = start_server(&[]);
    let sidecar = open_backend_at(server.url());
    let hold = attempt();
    let token = sidecar.expect_granted(&hold).await.token;
    let newer = "pawl2 7 7\nme\nmonday\n";
    let _: String = server.run(&["SET", MARK_KEY, newer]);

    let read = sidecar.backend.read_mark(&hold.key, None).await;
    assert_eq!(read.unwrap_err().category(), ErrorCategory::Config);
    let request = forget_request(&hold, token);
    let changed = sidecar.backend.change_mark(&request).await;
    assert_eq!(changed.unwrap_err().category(), ErrorCategory::Config);

    assert_eq!(server.run::<String>(&["GET", MARK_KEY]), newer);
}
