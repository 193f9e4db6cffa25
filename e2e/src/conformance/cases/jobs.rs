//! The features that jobs use: the marks of completed runs, and `minHold`.

use std::time::Duration;

use pawl_kit::clock::Clock;
use pawl_lock::{
    Deadline, Key,
    backend::{AcquireRequest, ReleaseRequest, RenewResponse},
    lease::LockMode,
    mark::{DEFAULT_KEEP, MAX_OCCURRENCES, MarkChange, MarkRequest, MarkResponse},
};
use tokio::time::{Instant, sleep};

use crate::{
    conformance::{CaseContext, context::SHORT_TTL},
    harness::{
        AcquireRequestExt as _, BackendHandle, LONG_TTL, TIMEOUT, done_request, expect_response,
        forget_request, occurrence, owner, release_request, wait_for,
    },
};

/// The longest `keep` that a caller can set.
const LONG_KEEP: Duration = Duration::from_hours(400 * 24);

/// Waits until the server has processed the sidecar's earlier calls. On Redlock, those return once
/// a majority has responded, but reading a mark waits for all nodes.
async fn wait_for_all_nodes(sidecar: &BackendHandle, key: &Key) {
    sidecar.read_mark(key).await;
}

/// Runs the occurrence `name` under a new hold. Returns the request that marked it as done.
async fn succeed(
    cx: &CaseContext,
    sidecar: &BackendHandle,
    key: &Key,
    name: &str,
    keep: Duration,
) -> MarkRequest {
    let hold = cx.attempt(key, &sidecar.profile());
    let token = sidecar.acquire_when_free(&hold, TIMEOUT).await.token;
    wait_for_all_nodes(sidecar, key).await;

    let request = done_request(&hold, token, name, keep);
    sidecar.expect_applied(&request).await;

    sidecar.expect_released(&hold, token).await;
    wait_for_all_nodes(sidecar, key).await;
    request
}

/// Other sidecars see a mark immediately, and also after the release. It has the names of its run
/// unchanged, belongs to one key, and does not block acquires.
pub async fn a_mark_outlasts_its_hold_and_plain_locks_ignore_it(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    let key = cx.new_key();
    let name = " \"a\" 100% \\ \u{e9}\u{1f512} 0 ";
    let hold = AcquireRequest {
        owner: owner(name.trim()),
        ..cx.attempt(&key, &a.profile())
    };
    let token = a.expect_granted(&hold).await.token;
    assert_eq!(b.read_mark(&key).await, None);

    let request = done_request(&hold, token, name, DEFAULT_KEEP);
    a.expect_applied(&request).await;

    let mark = b.read_mark(&key).await.expect("the key has a mark");
    let run = &mark.last_success;
    assert!(!mark.is_done, "no occurrence was requested");
    assert_eq!(
        (run.occurrence.as_str(), &run.owner, run.token),
        (name, &hold.owner, request.token)
    );
    let now_ms = Clock::system().wall().unix_millis();
    let clock_age = Duration::from_millis(now_ms.abs_diff(run.at_ms));
    assert!(run.age < LONG_TTL && clock_age < LONG_TTL, "{run:?}");

    a.expect_released(&hold, token).await;
    drop(a);
    let plain = cx.attempt(&key, &b.profile());
    let granted = b.acquire_when_free(&plain, TIMEOUT).await;
    b.expect_released(&plain, granted.token).await;

    assert!(cx.sidecar().await.is_done(&key, name).await);
    assert!(!b.is_done(&key, name.trim()).await && !b.is_done(&key, "").await);
    assert!(!b.is_done(&cx.new_key(), name).await);
}

/// A change that arrives after its hold was released or has expired has no effect, whether the key
/// is free or has a new holder. A shared hold is not enough either.
pub async fn only_the_holder_changes_a_mark(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    let key = cx.new_key();
    let assert_refused = async |hold: &AcquireRequest, token| {
        for request in [
            done_request(hold, token, "late", LONG_KEEP),
            forget_request(hold, token),
        ] {
            assert_eq!(a.change_mark(&request).await, MarkResponse::NotOwner);
        }
        assert!(b.is_done(&key, "first").await && !b.is_done(&key, "late").await);
    };

    // A retry learns that its first copy was applied, even though the hold has ended.
    let first = succeed(cx, &a, &key, "first", LONG_KEEP).await;
    a.expect_applied(&first).await;

    let shared = cx.attempt(&key, &a.profile()).with_mode(LockMode::Shared);
    let token = a.acquire_when_free(&shared, TIMEOUT).await.token;
    assert_refused(&shared, token).await;
    a.expect_released(&shared, token).await;

    let released = cx.attempt(&key, &a.profile());
    let token = a.acquire_when_free(&released, TIMEOUT).await.token;
    a.expect_released(&released, token).await;
    assert_refused(&released, token).await;

    let expired = cx.attempt(&key, &a.profile()).with_ttl(SHORT_TTL);
    let token = a.acquire_when_free(&expired, TIMEOUT).await.token;
    wait_for_all_nodes(&a, &key).await;
    sleep(SHORT_TTL + Deadline::GRANULARITY).await;
    assert_refused(&expired, token).await;

    b.acquire_when_free(&cx.attempt(&key, &b.profile()), TIMEOUT)
        .await;
    assert_refused(&expired, token).await;
}

/// An occurrence expires after the time for which it is to be kept, and no earlier. The mark lasts
/// as long as any of its occurrences.
pub async fn each_occurrence_expires_on_its_own(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    let [key, brief_key] = [cx.new_key(), cx.new_key()];
    succeed(cx, &a, &brief_key, "", Duration::from_millis(1)).await;
    succeed(cx, &a, &key, "long", LONG_KEEP).await;

    let requested_at = Instant::now();
    succeed(cx, &a, &key, "short", SHORT_TTL).await;
    wait_for("the occurrence to expire")
        .within(SHORT_TTL + TIMEOUT)
        .every(Duration::from_millis(50))
        .until(async || !b.is_done(&key, "short").await)
        .await;
    assert!(requested_at.elapsed() + Deadline::GRANULARITY >= SHORT_TTL);

    assert!(b.is_done(&key, "long").await);
    let mark = b.read_mark(&key).await.expect("the key has a mark");
    assert_eq!(mark.last_success.occurrence.as_str(), "short");
    assert_eq!(b.read_mark(&brief_key).await, None);
}

/// A full mark drops its oldest occurrence. An occurrence that is added again becomes the newest,
/// and takes no second place.
pub async fn a_mark_lists_the_last_occurrences(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    let (key, hold, token) = cx.hold_new_key(&a).await;
    let add = async |number: usize| {
        let request = done_request(&hold, token, &number.to_string(), LONG_KEEP);
        a.expect_applied(&request).await;
    };

    add(0).await;
    wait_for_all_nodes(&a, &key).await;
    for number in 1..MAX_OCCURRENCES {
        add(number).await;
    }
    add(1).await;
    assert!(b.is_done(&key, "0").await);

    add(MAX_OCCURRENCES).await;
    add(MAX_OCCURRENCES + 1).await;
    wait_for_all_nodes(&a, &key).await;

    for (name, is_done) in [("0", false), ("1", true), ("2", false), ("3", true)] {
        assert_eq!(b.is_done(&key, name).await, is_done, "{name}");
    }
}

/// A full mark is a burst for a day if all of its runs have the default `keep`, and are close
/// together. The time that remains also shows that the server has stored the century exactly.
pub async fn a_full_mark_of_recent_runs_is_a_burst(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    let (key, hold, token) = cx.hold_new_key(&a).await;
    let add = async |number: usize, keep| {
        let request = done_request(&hold, token, &number.to_string(), keep);
        a.expect_applied(&request).await;
    };
    let burst_remaining = async || {
        wait_for_all_nodes(&a, &key).await;
        b.read_mark(&key).await.expect("a mark").burst_remaining
    };

    wait_for_all_nodes(&a, &key).await;
    for number in 1..MAX_OCCURRENCES {
        add(number, DEFAULT_KEEP).await;
    }
    assert_eq!(burst_remaining().await, None);

    // The oldest run counts, wherever it is listed. A shorter `keep` looks like an older run.
    let minutes = Duration::from_mins;
    for age in [0, 10] {
        let expected = minutes(24 * 60 - age);
        add(0, DEFAULT_KEEP.saturating_sub(minutes(age))).await;
        let remaining = burst_remaining().await.expect("the mark is a burst");
        assert!(remaining.abs_diff(expected) < LONG_TTL, "{remaining:?}");
    }
    for keep in [DEFAULT_KEEP.saturating_sub(minutes(16)), LONG_KEEP] {
        add(0, keep).await;
        assert_eq!(burst_remaining().await, None);
    }

    // It stays one after its oldest run has become 15 minutes old.
    let margin = Duration::from_secs(1);
    add(0, DEFAULT_KEEP.saturating_sub(minutes(15)) + margin).await;
    sleep(margin * 2).await;
    assert!(burst_remaining().await.is_some());
}

/// Forgetting also succeeds if there is no mark. It leaves the hold and other keys alone, and the
/// next run starts a new list.
pub async fn forgetting_removes_all_occurrences(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    let [key, other_key] = [cx.new_key(), cx.new_key()];
    succeed(cx, &a, &other_key, "monday", LONG_KEEP).await;
    succeed(cx, &a, &key, "monday", LONG_KEEP).await;
    let tuesday = succeed(cx, &a, &key, "tuesday", LONG_KEEP).await;
    assert_eq!(
        b.read_mark(&key).await.map(|mark| mark.occurrence_count),
        Some(2)
    );

    let hold = cx.attempt(&key, &a.profile());
    let token = a.acquire_when_free(&hold, TIMEOUT).await.token;
    for _ in 0..2 {
        a.expect_applied(&forget_request(&hold, token)).await;
        assert_eq!(b.read_mark(&key).await, None);
    }
    a.expect_released(&hold, token).await;
    assert_eq!(a.change_mark(&tuesday).await, MarkResponse::NotOwner);

    succeed(cx, &b, &key, "tuesday", LONG_KEEP).await;
    assert!(a.is_done(&key, "tuesday").await && !a.is_done(&key, "monday").await);
    assert!(a.is_done(&other_key, "monday").await);
}

/// Only the holder can forget an occurrence. The mark still describes its newest run, and ends with
/// its last occurrence.
pub async fn forgetting_one_occurrence_keeps_the_others(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    let key = cx.new_key();
    for name in ["monday", "tuesday", "wednesday"] {
        succeed(cx, &a, &key, name, LONG_KEEP).await;
    }
    let newest = b.read_mark(&key).await.expect("a mark").last_success;

    let hold = cx.attempt(&key, &a.profile());
    let token = a.acquire_when_free(&hold, TIMEOUT).await.token;
    let forget = |name| MarkRequest {
        change: MarkChange::ForgetOccurrence(occurrence(name)),
        ..forget_request(&hold, token)
    };
    for name in ["wednesday", "wednesday", "never"] {
        a.expect_applied(&forget(name)).await;
        let mark = b.read_mark(&key).await.expect("a mark");
        assert_eq!(mark.occurrence_count, 2);
        assert_eq!(mark.last_success.occurrence, newest.occurrence);
        assert_eq!(mark.last_success.token, newest.token);
    }
    assert!(b.is_done(&key, "monday").await && !b.is_done(&key, "wednesday").await);
    a.expect_released(&hold, token).await;

    // A late copy of the request does not undo the repeated run.
    succeed(cx, &b, &key, "wednesday", LONG_KEEP).await;
    let late = a.change_mark(&forget("wednesday")).await;
    assert_eq!(late, MarkResponse::NotOwner);
    assert!(a.is_done(&key, "wednesday").await);

    let hold = cx.attempt(&key, &a.profile());
    let token = a.acquire_when_free(&hold, TIMEOUT).await.token;
    for name in ["monday", "wednesday", "tuesday"] {
        assert!(b.is_done(&key, name).await, "{name}");
        let request = MarkRequest {
            change: MarkChange::ForgetOccurrence(occurrence(name)),
            ..forget_request(&hold, token)
        };
        a.expect_applied(&request).await;
    }
    assert_eq!(b.read_mark(&key).await, None);
}

/// After an early release, the key stays closed for the remaining `minHold` rather than for the
/// ttl, even if the releasing sidecar is gone. A renewal does not extend that time, and no lock
/// delay follows it. Afterwards a single try-lock gets the key, even from a sidecar that has never
/// seen that key.
pub async fn a_key_stays_closed_for_its_remaining_min_hold(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    let release_early = async |hold: &AcquireRequest, token| {
        let request = ReleaseRequest {
            remaining_min_hold: SHORT_TTL,
            ..release_request(hold, token)
        };
        let released = expect_response("release", a.backend.release(&request)).await;
        assert!(released.was_owner);
    };

    let (unseen_key, hold, token) = cx.hold_new_key(&a).await;
    release_early(&hold, token).await;

    let (key, hold, token) = cx.hold_new_key(&a).await;
    a.renew(&hold, token).await;
    let requested_at = Instant::now();
    release_early(&hold, token).await;
    assert_eq!(a.renew(&hold, token).await, RenewResponse::NotOwner);
    drop(a);

    let next = |key| AcquireRequest {
        lock_delay: LONG_TTL,
        ..cx.attempt(key, &b.profile())
    };
    let granted = b.acquire_when_free(&next(&key), SHORT_TTL + TIMEOUT).await;
    assert!(requested_at.elapsed() + Deadline::GRANULARITY >= SHORT_TTL);
    assert!(granted.token > token);
    b.expect_granted(&next(&unseen_key)).await;
}
