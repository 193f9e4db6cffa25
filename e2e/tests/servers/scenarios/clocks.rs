//! A scenario for the compare-and-swap stores, with sidecars whose wall clocks are wrong.

use std::{sync::Arc, time::Duration};

use pawl_backends::Scope;
use pawl_e2e::harness::{
    AcquireRequestExt as _, BackendHandle, acquire_request, done_request, occurrence,
    release_request,
};
use pawl_kit::clock::Clock;
use pawl_lock::{
    Backend, BackendToken,
    backend::{AcquireResponse, ReleaseRequest, RenewResponse},
};
use tokio::time::{Instant, sleep};

/// A skew that is longer than the lifetime of any record in these tests.
const LARGE_SKEW_SECS: i64 = 40 * 24 * 3_600;
/// A skew at which marks and `minHold` are still allowed. It is longer than [`KEEP`].
const SMALL_SKEW_SECS: i64 = 50;
/// The duration of marks and `minHold`.
const KEEP: Duration = Duration::from_secs(40);
/// Makes the sidecars sweep about once a second.
pub(crate) const UNUSED_AFTER: Duration = Duration::from_secs(2);
const MINUTE: Duration = Duration::from_mins(1);

/// Returns a clock that runs at the correct rate, but whose wall time is `seconds` ahead, or behind
/// if that is negative.
pub(crate) fn skewed_clock(seconds: i64) -> Clock {
    let system = Clock::system();
    let boot_ms = system.boot_time().unix_millis() + seconds * 1_000;
    let offset = Duration::from_millis(boot_ms.try_into().unwrap());
    Clock::simulated(move || system.now().saturating_add(offset))
}

/// Asserts that everything `writer` stores stays valid for `reader`, even though `reader` also
/// sweeps.
async fn assert_records_survive(name: &str, writer: &BackendHandle, reader: &BackendHandle) {
    let attempt = |kind: &str| acquire_request(&format!("{name}/{kind}"));
    let short_ttl = Duration::from_secs(5);

    // This is the writer's first call, so it cannot rely on an earlier one to learn the server's
    // time.
    let job = attempt("job");
    let granted = writer.expect_granted(&job).await;
    let done = done_request(&job, granted.token, "monday", KEEP);
    writer.expect_applied(&done).await;
    writer.expect_released(&job, granted.token).await;

    let min_hold = attempt("min-hold");
    let granted = writer.expect_granted(&min_hold).await;
    let early_release = ReleaseRequest {
        remaining_min_hold: KEEP,
        ..release_request(&min_hold, granted.token)
    };
    writer.backend.release(&early_release).await.unwrap();

    // Several sweeps pass while only a heartbeat renews this hold.
    let held = attempt("held").with_ttl(short_ttl);
    let granted = writer.expect_granted(&held).await;
    let start = Instant::now();
    while start.elapsed() < UNUSED_AFTER * 4 {
        let renewed = writer.renew(&held, granted.token).await;
        assert_ne!(
            renewed,
            RenewResponse::NotOwner,
            "{name}: the hold was lost"
        );
        reader
            .expect_busy(&attempt("held").with_ttl(short_ttl))
            .await;
        sleep(Duration::from_millis(500)).await;
    }

    let next_job = attempt("job");
    let next_token = reader.expect_granted(&next_job).await.token;
    let done = done_request(&next_job, next_token, "tuesday", KEEP);
    reader.expect_applied(&done).await;
    let is_done = reader.is_done(&job.key, "monday").await;
    assert!(is_done, "{name}: the mark is gone");
    let acquired = reader.acquire(&attempt("min-hold")).await;
    assert!(
        matches!(acquired, AcquireResponse::Busy(_)),
        "{name}: the minHold has ended early"
    );
    assert_token_is_current(granted.token);
}

/// Asserts that a token is close to the true time. Otherwise tokens could decrease after the server
/// loses its data.
fn assert_token_is_current(token: BackendToken) {
    let now_ms = Clock::system().wall().unix_millis().unsigned_abs();
    let error = Duration::from_millis(token.millis().abs_diff(now_ms));
    assert!(error < MINUTE, "the token is off by {error:?}");
}

pub(crate) async fn assert_wrong_clocks_are_harmless<B: Backend>(open: impl Fn(Clock) -> B) {
    let start = |skew| BackendHandle::spawn(Arc::new(open(skewed_clock(skew))));
    let correct = start(0);
    let [behind, ahead] = [-SMALL_SKEW_SECS, SMALL_SKEW_SECS].map(start);
    // These sweep during the whole test.
    let [far_behind, far_ahead] = [-LARGE_SKEW_SECS, LARGE_SKEW_SECS].map(start);

    tokio::join!(
        assert_records_survive("behind", &behind, &correct),
        assert_records_survive("correct", &correct, &ahead),
        assert_records_survive("ahead", &ahead, &behind),
    );

    for (number, (sidecar, is_wrong)) in [(correct, false), (far_behind, true), (far_ahead, true)]
        .into_iter()
        .enumerate()
    {
        let plain = acquire_request(&format!("plain/{number}"));
        assert_token_is_current(sidecar.expect_granted(&plain).await.token);
        sidecar
            .expect_busy(&acquire_request("correct/min-hold"))
            .await;

        let mark = sidecar
            .backend
            .read_mark(&plain.key, Some(&occurrence("monday")))
            .await;
        assert_eq!(mark.is_err(), is_wrong);
        assert_eq!(sidecar.backend.check_wall_clocks().is_err(), is_wrong);

        let findings = sidecar.backend.check().await.unwrap();
        let mut reasons = findings.iter().map(|finding| finding.reason);
        assert_eq!(reasons.any(|reason| reason == "ClockImplausible"), is_wrong);
    }
}

pub(crate) fn scope() -> Scope {
    Scope::with_prefix("clocks").unwrap()
}
