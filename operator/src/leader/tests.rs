//! Tests of the leader election, run against an in-memory API server with paused time.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
};

use http::Method;
use pawl_kit::{clock::ManualClockHandle, drain::Drain};
use serde_json::{Value, json};

use super::*;
use crate::{
    api::CALL_TIMEOUT,
    fixtures::{ApiBehavior, FakeApi, RecordedCall, advance_in_step},
};

const LEASE_PATH: &str = "/apis/coordination.k8s.io/v1/namespaces/pawl-system/leases/pawl-operator";
/// The granularity with which the manual clock advances.
const CLOCK_STEP: Duration = Duration::from_millis(10);

/// One replica, its environment, and the state that the tests observe.
struct ElectionHarness {
    api: FakeApi,
    clock: Clock,
    clock_handle: ManualClockHandle,
    drain: Drain,
    identity: String,
    gauge: IntGauge,
    is_working: Cell<bool>,
    /// The holder of the Lease at each point where the leader's work was dropped.
    holders_at_step_down: RefCell<Vec<Value>>,
    /// Whether [`LeaderElection::run`] has returned.
    has_returned: Cell<bool>,
}

impl ElectionHarness {
    async fn sleep_secs(&self, seconds: f64) {
        tokio::time::sleep(Duration::from_secs_f64(seconds)).await;
    }

    /// Returns whether the replica is the leader. Asserts that the gauge is set exactly while the
    /// work is running.
    fn is_leader(&self) -> bool {
        assert_eq!(self.gauge.get() == 1, self.is_working.get());
        self.is_working.get()
    }

    fn holder(&self) -> Value {
        let lease = self.api.get(LEASE_PATH).unwrap_or_default();
        lease["spec"]["holderIdentity"].clone()
    }

    fn spec(&self) -> Value {
        self.api.get(LEASE_PATH).unwrap()["spec"].clone()
    }

    /// Waits until the replica steps down, and returns the time that has elapsed since `since`.
    async fn wait_for_step_down(&self, since: Instant) -> Duration {
        while self.is_leader() {
            tokio::time::sleep(CLOCK_STEP).await;
        }
        self.clock.now().saturating_since(since)
    }
}

/// Stands in for the leader's work, and records in the harness when it is dropped.
struct WorkGuard(Rc<ElectionHarness>);

impl WorkGuard {
    async fn run(harness: Rc<ElectionHarness>) {
        harness.is_working.set(true);
        let _guard = Self(harness);
        std::future::pending::<()>().await;
    }
}

impl Drop for WorkGuard {
    fn drop(&mut self) {
        self.0.is_working.set(false);
        self.0
            .holders_at_step_down
            .borrow_mut()
            .push(self.0.holder());
    }
}

/// Runs `scenario` while one replica takes part in the election. `lease` is the Lease that exists
/// at the start, if any.
async fn with_harness<F: Future<Output = ()>>(
    lease: Option<Value>,
    scenario: impl FnOnce(Rc<ElectionHarness>) -> F,
) {
    let (clock, clock_handle) = Clock::manual();
    let (api, client, server) = FakeApi::new(clock.clone());
    if let Some(lease) = lease {
        api.put(LEASE_PATH, lease);
    }

    let gauge = IntGauge::new("leader", "leader").unwrap();
    let election = LeaderElection {
        leases: Api::namespaced(client, "pawl-system"),
        name: "pawl-operator".to_owned(),
        identity: generate_identity("pawl-operator-a"),
        clock: clock.clone(),
        leader_gauge: gauge.clone(),
    };
    let harness = Rc::new(ElectionHarness {
        api,
        clock,
        clock_handle,
        drain: Drain::new(),
        identity: election.identity.clone(),
        gauge,
        is_working: Cell::default(),
        holders_at_step_down: RefCell::default(),
        has_returned: Cell::default(),
    });

    let signal = harness.drain.signal();
    let run = async {
        election
            .run(signal, || WorkGuard::run(Rc::clone(&harness)))
            .await;
        harness.has_returned.set(true);
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = run => {}
        _ = async { tokio::join!(server, advance_in_step(&harness.clock_handle, CLOCK_STEP)) } => {}
        () = scenario(Rc::clone(&harness)) => {}
    }
}

/// Returns a Lease that is held by another replica, whose clock is years behind.
fn lease_held_by(holder: &str) -> Value {
    json!({"spec": {
        "holderIdentity": holder, "leaseDurationSeconds": 15, "leaseTransitions": 3,
        "acquireTime": "2020-01-01T00:00:00.000000Z", "renewTime": "2020-01-01T00:00:00.000000Z",
    }})
}

fn single_call(calls: Vec<RecordedCall>) -> RecordedCall {
    assert_eq!(calls.len(), 1, "{calls:#?}");
    calls.into_iter().next().unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_missing_lease_is_created() {
    with_harness(None, |harness| async move {
        harness.sleep_secs(0.5).await;
        assert!(harness.is_leader());

        let creation = single_call(harness.api.take_writes());
        assert_eq!((creation.method, creation.code), (Method::POST, 200));
        assert_eq!(
            Some(creation.path.as_str()),
            LEASE_PATH.strip_suffix("/pawl-operator")
        );

        let now = "2026-01-01T00:00:00.000000Z";
        assert_eq!(
            harness.spec(),
            json!({
                "holderIdentity": harness.identity, "leaseDurationSeconds": 15, "leaseTransitions": 0,
                "acquireTime": now, "renewTime": now,
            })
        );
    })
    .await;
}

#[test]
fn a_restarted_process_has_a_new_identity() {
    assert!(generate_identity("pawl-operator-a").starts_with("pawl-operator-a_"));
    assert_ne!(generate_identity("a"), generate_identity("a"));
}

#[test]
fn a_leader_stops_before_a_follower_can_take_over() {
    assert_eq!(RENEW_DEADLINE, LEASE_DURATION.mul_f64(0.99));

    let max_retry_delay = Duration::from_secs(2);
    let renewal_with_retry = RENEW_INTERVAL + CALL_TIMEOUT + max_retry_delay + CALL_TIMEOUT;
    assert!(
        renewal_with_retry < RENEW_DEADLINE,
        "there must be time to retry a renewal"
    );
}

#[tokio::test(start_paused = true)]
async fn a_follower_measures_expiry_on_its_own_clock() {
    with_harness(Some(lease_held_by("other")), |harness| async move {
        harness.sleep_secs(14.9).await;
        assert!(!harness.is_leader());
        assert_eq!(harness.api.take_writes().len(), 0);

        harness.sleep_secs(2.2).await;
        assert!(harness.is_leader());
        let takeover = single_call(harness.api.take_writes());
        assert_eq!((takeover.method, takeover.code), (Method::PUT, 200));
        assert_eq!(takeover.body["metadata"]["resourceVersion"], "1");

        let spec = harness.spec();
        assert_eq!(spec["holderIdentity"], json!(harness.identity));
        assert_eq!(
            (&spec["leaseTransitions"], &spec["leaseDurationSeconds"]),
            (&json!(4), &json!(15))
        );
        assert_eq!(spec["acquireTime"], spec["renewTime"]);
        let renew_time = spec["renewTime"].as_str().unwrap();
        assert!(renew_time.starts_with("2026-01-01T00:00:1"), "{renew_time}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn missing_fields_are_filled_when_the_lease_is_acquired() {
    let incomplete = json!({"spec": {"leaseDurationSeconds": 3600, "leaseTransitions": 7}});
    with_harness(Some(incomplete), |harness| async move {
        harness.sleep_secs(0.5).await;

        assert!(harness.is_leader());
        let spec = harness.spec();
        assert_eq!(
            (&spec["leaseTransitions"], &spec["leaseDurationSeconds"]),
            (&json!(8), &json!(15))
        );
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_holder_that_renews_keeps_the_lease() {
    with_harness(Some(lease_held_by("other")), |harness| async move {
        for minute in 0..12 {
            harness.sleep_secs(5.0).await;
            let renew_time = format!("2020-01-01T00:{minute:02}:05.000000Z");
            let patch = json!({"spec": {"renewTime": renew_time}});
            harness.api.patch(LEASE_PATH, &patch);
        }

        assert!(!harness.is_leader());
        let calls = harness.api.take_calls();
        assert!(calls.iter().all(|call| call.method == Method::GET));
        assert!((30..=61).contains(&calls.len()), "{} reads", calls.len());

        // Once the Lease is released, the follower takes over on its next attempt.
        harness
            .api
            .patch(LEASE_PATH, &json!({"spec": {"holderIdentity": ""}}));
        harness.sleep_secs(2.1).await;
        assert!(harness.is_leader());
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_loses_the_race_stays_a_follower() {
    with_harness(None, |harness| async move {
        // Another replica wins the race to create the Lease.
        harness
            .api
            .race_next_write(LEASE_PATH, lease_held_by("first"));
        harness.sleep_secs(0.5).await;
        assert!(!harness.is_leader());
        assert_eq!(single_call(harness.api.take_writes()).code, 409);

        // Another replica also wins the race to take over the expired Lease.
        harness
            .api
            .race_next_write(LEASE_PATH, lease_held_by("second"));
        // A follower polls every 1 to 2 s, which delays both its first read and the takeover.
        harness.sleep_secs(18.6).await;
        assert!(!harness.is_leader());
        assert_eq!(single_call(harness.api.take_writes()).code, 409);
        assert_eq!(harness.holder(), "second");

        // The new holder gets a full lease duration before this replica takes over.
        harness.sleep_secs(12.0).await;
        assert!(!harness.is_leader());
        assert_eq!(harness.api.take_writes().len(), 0);

        harness.sleep_secs(8.0).await;
        assert!(harness.is_leader());
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_follower_retries_after_errors() {
    with_harness(None, |harness| async move {
        for fault in [ApiBehavior::Rejects(500), ApiBehavior::Unresponsive] {
            harness.api.set_behavior(fault);
            harness.sleep_secs(10.0).await;
            assert!(!harness.is_leader());
        }

        harness.api.set_behavior(ApiBehavior::Normal);
        harness.sleep_secs(5.1).await;
        assert!(harness.is_leader());
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_renews_every_five_seconds() {
    with_harness(None, |harness| async move {
        harness.sleep_secs(61.0).await;
        assert!(harness.is_leader());

        let writes = harness.api.take_writes();
        // One write creates the Lease, and twelve renew it.
        assert_eq!(writes.len(), 13);
        assert!(writes.iter().all(|call| call.code == 200));

        for pair in writes.windows(2) {
            let interval = pair[1].at.saturating_since(pair[0].at);
            assert!(
                interval.abs_diff(RENEW_INTERVAL) <= 2 * CLOCK_STEP,
                "{interval:?}"
            );

            let before = &pair[0].body["spec"];
            let after = &pair[1].body["spec"];
            // Followers measure from the last change that they saw, so every renewal must change
            // the Lease.
            assert!(before["renewTime"].as_str() < after["renewTime"].as_str());
            for field in ["holderIdentity", "acquireTime", "leaseTransitions"] {
                assert_eq!(before[field], after[field]);
            }
        }

        assert!(harness.holders_at_step_down.borrow().is_empty());
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_cannot_renew_steps_down_in_time() {
    with_harness(None, |harness| async move {
        harness.sleep_secs(7.0).await;
        let sent_at = harness.api.take_writes().last().unwrap().at;
        harness.api.set_behavior(ApiBehavior::Rejects(500));
        let elapsed = harness.wait_for_step_down(sent_at).await;
        assert!(
            elapsed.abs_diff(RENEW_DEADLINE) <= 2 * CLOCK_STEP,
            "{elapsed:?}"
        );

        harness.sleep_secs(0.03).await;
        assert!(!harness.is_leader());
        let attempts = harness.api.take_calls();
        assert!((5..=10).contains(&attempts.len()), "{attempts:#?}");

        // The Lease still names this replica, so it becomes the leader again as soon as it can
        // write.
        harness.sleep_secs(10.0).await;
        assert!(!harness.is_leader());

        harness.api.set_behavior(ApiBehavior::Normal);
        harness.sleep_secs(2.1).await;
        assert!(harness.is_leader());
        assert_eq!(harness.spec()["leaseTransitions"], 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_failed_renewal_is_retried_in_time() {
    with_harness(None, |harness| async move {
        harness.sleep_secs(9.0).await;
        harness.api.set_behavior(ApiBehavior::Rejects(500));
        harness.sleep_secs(2.0).await;
        harness.api.set_behavior(ApiBehavior::Normal);

        harness.api.take_calls();
        harness.sleep_secs(30.0).await;
        assert!(harness.is_leader() && harness.holders_at_step_down.borrow().is_empty());

        let renewals = harness.api.take_writes().len();
        assert!((5..=8).contains(&renewals), "{renewals} renewals");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn leadership_counts_from_before_the_write_was_sent() {
    let latency = Duration::from_millis(2_800);
    with_harness(None, |harness| async move {
        harness.api.set_behavior(ApiBehavior::Slow(latency));
        harness.sleep_secs(6.0).await;
        assert!(harness.is_leader());
        let created_at = single_call(harness.api.take_writes()).at;

        harness.api.set_behavior(ApiBehavior::Rejects(500));
        // The server applies the write halfway through the call.
        let elapsed = harness.wait_for_step_down(created_at).await + latency / 2;
        assert!(
            elapsed.abs_diff(RENEW_DEADLINE) <= 2 * CLOCK_STEP,
            "{elapsed:?}"
        );

        // The same applies to a renewal.
        harness.api.set_behavior(ApiBehavior::Normal);
        harness.sleep_secs(2.1).await;
        harness.api.set_behavior(ApiBehavior::Slow(latency));
        harness.api.take_calls();
        harness.sleep_secs(11.0).await;
        assert!(harness.is_leader());
        let renewed_at = single_call(harness.api.take_writes()).at;

        harness.api.set_behavior(ApiBehavior::Rejects(500));
        let elapsed = harness.wait_for_step_down(renewed_at).await + latency / 2;
        assert!(
            elapsed.abs_diff(RENEW_DEADLINE) <= 2 * CLOCK_STEP,
            "{elapsed:?}"
        );
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_gets_no_responses_steps_down_in_time() {
    with_harness(None, |harness| async move {
        harness.sleep_secs(9.0).await;
        let sent_at = harness.api.take_writes().last().unwrap().at;

        harness.api.set_behavior(ApiBehavior::Unresponsive);
        let elapsed = harness.wait_for_step_down(sent_at).await;
        assert!(
            elapsed.abs_diff(RENEW_DEADLINE) <= 2 * CLOCK_STEP,
            "{elapsed:?}"
        );
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_lost_response_does_not_cost_the_leadership() {
    with_harness(None, |harness| async move {
        harness.sleep_secs(9.0).await;
        harness.api.set_behavior(ApiBehavior::DropsResponses);
        harness.sleep_secs(2.0).await;
        harness.api.set_behavior(ApiBehavior::Normal);

        harness.sleep_secs(20.0).await;
        assert!(harness.is_leader() && harness.holders_at_step_down.borrow().is_empty());
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn editing_the_labels_does_not_cost_the_leadership() {
    with_harness(None, |harness| async move {
        harness.sleep_secs(6.0).await;
        let label = json!({"metadata": {"labels": {"team": "a"}}});
        harness.api.patch(LEASE_PATH, &label);

        harness.sleep_secs(20.0).await;
        assert!(harness.is_leader() && harness.holders_at_step_down.borrow().is_empty());
        let lease = harness.api.get(LEASE_PATH).unwrap();
        assert_eq!(lease["metadata"]["labels"]["team"], "a");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_was_deposed_leaves_the_lease_to_its_successor() {
    with_harness(None, |harness| async move {
        harness.sleep_secs(6.0).await;
        harness.api.put(LEASE_PATH, lease_held_by("other"));
        harness.api.take_calls();

        harness.sleep_secs(4.1).await;
        assert!(!harness.is_leader());
        assert_eq!(*harness.holders_at_step_down.borrow(), [json!("other")]);

        harness.sleep_secs(10.0).await;
        assert_eq!(harness.api.take_writes().len(), 0);
        assert_eq!(harness.holder(), "other");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_deleted_lease_is_recreated() {
    with_harness(None, |harness| async move {
        harness.sleep_secs(6.0).await;
        harness.api.delete(LEASE_PATH);

        harness.sleep_secs(4.1).await;
        assert!(harness.is_leader());
        assert_eq!(harness.holder(), json!(harness.identity));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_steps_down_without_writing_after_a_suspend() {
    with_harness(None, |harness| async move {
        harness.sleep_secs(6.0).await;
        harness.api.take_calls();

        // Simulate a suspend: the clock jumps ahead, but tokio's timers do not.
        harness.clock_handle.advance(Duration::from_secs(20));

        harness.sleep_secs(0.05).await;
        assert_eq!(harness.holders_at_step_down.borrow().len(), 1);
        assert_eq!(harness.api.take_calls()[0].method, Method::GET);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_drain_stops_the_work_before_releasing_the_lease() {
    with_harness(None, |harness| async move {
        harness.sleep_secs(6.0).await;
        let before = harness.spec();
        harness.api.take_calls();

        harness.drain.start();
        harness.sleep_secs(0.05).await;

        assert!(harness.has_returned.get() && !harness.is_leader());
        assert_eq!(
            *harness.holders_at_step_down.borrow(),
            [json!(harness.identity)]
        );
        assert_eq!(single_call(harness.api.take_writes()).code, 200);
        let after = harness.spec();
        assert_eq!(after["holderIdentity"], "");
        assert_eq!(after["leaseTransitions"], before["leaseTransitions"]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_drains_writes_nothing() {
    with_harness(Some(lease_held_by("other")), |harness| async move {
        harness.sleep_secs(6.0).await;

        harness.drain.start();
        harness.sleep_secs(0.05).await;
        assert!(harness.has_returned.get());

        harness.sleep_secs(30.0).await;
        assert_eq!(harness.api.take_writes().len(), 0);
    })
    .await;
}
