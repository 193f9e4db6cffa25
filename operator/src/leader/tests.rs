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
    fixtures::{Behavior, Call, FakeApi, in_step},
};

const LEASE: &str = "/apis/coordination.k8s.io/v1/namespaces/pawl-system/leases/pawl-operator";
/// The granularity with which the manual clock advances.
const STEP: Duration = Duration::from_millis(10);

/// One replica, its environment, and the state that the tests observe.
struct Scene {
    api: FakeApi,
    clock: Clock,
    hand: ManualClockHandle,
    drain: Drain,
    identity: String,
    gauge: IntGauge,
    works: Cell<bool>,
    /// The holder of the Lease at each point where the leader's work was dropped.
    ends: RefCell<Vec<Value>>,
    /// Whether [`LeaderElection::run`] has returned.
    has_ended: Cell<bool>,
}

impl Scene {
    async fn pass(&self, seconds: f64) {
        tokio::time::sleep(Duration::from_secs_f64(seconds)).await;
    }

    /// Returns whether the replica is the leader. Asserts that the gauge is set exactly while the
    /// work is running.
    fn leads(&self) -> bool {
        assert_eq!(self.gauge.get() == 1, self.works.get());
        self.works.get()
    }

    fn holder(&self) -> Value {
        let lease = self.api.get(LEASE).unwrap_or_default();
        lease["spec"]["holderIdentity"].clone()
    }

    fn spec(&self) -> Value {
        self.api.get(LEASE).unwrap()["spec"].clone()
    }

    /// Waits until the replica steps down, and returns the time that has elapsed since `since`.
    async fn end(&self, since: Instant) -> Duration {
        while self.leads() {
            tokio::time::sleep(STEP).await;
        }
        self.clock.now().saturating_since(since)
    }
}

/// Stands in for the leader's work, and records in the harness when it is dropped.
struct Working(Rc<Scene>);

impl Working {
    async fn begin(harness: Rc<Scene>) {
        harness.works.set(true);
        let _guard = Self(harness);
        std::future::pending::<()>().await;
    }
}

impl Drop for Working {
    fn drop(&mut self) {
        self.0.works.set(false);
        self.0.ends.borrow_mut().push(self.0.holder());
    }
}

/// Runs `scenario` while one replica takes part in the election. `lease` is the Lease that exists
/// at the start, if any.
async fn run_scene<F: Future<Output = ()>>(
    lease: Option<Value>,
    scenario: impl FnOnce(Rc<Scene>) -> F,
) {
    let (clock, hand) = Clock::manual();
    let (api, client, server) = FakeApi::new(clock.clone());
    if let Some(lease) = lease {
        api.put(LEASE, lease);
    }

    let gauge = IntGauge::new("leader", "leader").unwrap();
    let election = Election {
        leases: Api::namespaced(client, "pawl-system"),
        name: "pawl-operator".to_owned(),
        identity: identity("pawl-operator-a"),
        clock: clock.clone(),
        gauge: gauge.clone(),
    };
    let harness = Rc::new(Scene {
        api,
        clock,
        hand,
        drain: Drain::new(),
        identity: election.identity.clone(),
        gauge,
        works: Cell::default(),
        ends: RefCell::default(),
        has_ended: Cell::default(),
    });

    let signal = harness.drain.signal();
    let run = async {
        election
            .run(signal, || Working::begin(Rc::clone(&harness)))
            .await;
        harness.has_ended.set(true);
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = run => {}
        _ = async { tokio::join!(server, in_step(&harness.hand, STEP)) } => {}
        () = scenario(Rc::clone(&harness)) => {}
    }
}

/// Returns a Lease that is held by another replica, whose clock is years behind.
fn held_by(holder: &str) -> Value {
    json!({"spec": {
        "holderIdentity": holder, "leaseDurationSeconds": 15, "leaseTransitions": 3,
        "acquireTime": "2020-01-01T00:00:00.000000Z", "renewTime": "2020-01-01T00:00:00.000000Z",
    }})
}

fn only(calls: Vec<Call>) -> Call {
    assert_eq!(calls.len(), 1, "{calls:#?}");
    calls.into_iter().next().unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_missing_lease_is_created() {
    run_scene(None, |harness| async move {
        harness.pass(0.5).await;
        assert!(harness.leads());

        let creation = only(harness.api.writes());
        assert_eq!((creation.method, creation.code), (Method::POST, 200));
        assert_eq!(
            Some(creation.path.as_str()),
            LEASE.strip_suffix("/pawl-operator")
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
    assert!(identity("pawl-operator-a").starts_with("pawl-operator-a_"));
    assert_ne!(identity("a"), identity("a"));
}

#[test]
fn a_leader_stops_before_a_follower_can_take_over() {
    assert_eq!(RENEW_DEADLINE, LEASE_DURATION.mul_f64(0.99));

    let renewal_with_retry = RENEW_INTERVAL + CALL_TIMEOUT + Duration::from_secs(2) + CALL_TIMEOUT;
    assert!(
        renewal_with_retry < RENEW_DEADLINE,
        "there must be time to retry a renewal"
    );
}

#[tokio::test(start_paused = true)]
async fn a_holder_expires_by_the_followers_clock_alone() {
    run_scene(Some(held_by("other")), |harness| async move {
        harness.pass(14.9).await;
        assert!(!harness.leads());
        assert_eq!(harness.api.writes().len(), 0);

        harness.pass(2.2).await;
        assert!(harness.leads());
        let takeover = only(harness.api.writes());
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
    run_scene(Some(incomplete), |harness| async move {
        harness.pass(0.5).await;

        assert!(harness.leads());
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
    run_scene(Some(held_by("other")), |harness| async move {
        for minute in 0..12 {
            harness.pass(5.0).await;
            let renew_time = format!("2020-01-01T00:{minute:02}:05.000000Z");
            let patch = json!({"spec": {"renewTime": renew_time}});
            harness.api.patch(LEASE, &patch);
        }

        assert!(!harness.leads());
        let calls = harness.api.calls();
        assert!(calls.iter().all(|call| call.method == Method::GET));
        assert!((30..=61).contains(&calls.len()), "{} reads", calls.len());

        // Once the Lease is released, the follower takes over on its next attempt.
        harness
            .api
            .patch(LEASE, &json!({"spec": {"holderIdentity": ""}}));
        harness.pass(2.1).await;
        assert!(harness.leads());
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_loses_the_race_follows() {
    run_scene(None, |harness| async move {
        // Another replica wins the race to create the Lease.
        harness.api.race_next_write(LEASE, held_by("first"));
        harness.pass(0.5).await;
        assert!(!harness.leads());
        assert_eq!(only(harness.api.writes()).code, 409);

        // Another replica also wins the race to take over the expired Lease.
        harness.api.race_next_write(LEASE, held_by("second"));
        harness.pass(18.0).await;
        assert!(!harness.leads());
        assert_eq!(only(harness.api.writes()).code, 409);
        assert_eq!(harness.holder(), "second");

        // The new holder gets a full lease duration before this replica takes over.
        harness.pass(12.0).await;
        assert!(!harness.leads());
        assert_eq!(harness.api.writes().len(), 0);

        harness.pass(8.0).await;
        assert!(harness.leads());
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_follower_retries_after_errors() {
    run_scene(None, |harness| async move {
        for fault in [Behavior::Refuses(500), Behavior::Silent] {
            harness.api.behave(fault);
            harness.pass(10.0).await;
            assert!(!harness.leads());
        }

        harness.api.behave(Behavior::Normal);
        harness.pass(5.1).await;
        assert!(harness.leads());
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_renews_every_five_seconds() {
    run_scene(None, |harness| async move {
        harness.pass(61.0).await;
        assert!(harness.leads());

        let writes = harness.api.writes();
        assert_eq!(writes.len(), 13);
        assert!(writes.iter().all(|call| call.code == 200));

        for pair in writes.windows(2) {
            let interval = pair[1].at.saturating_since(pair[0].at);
            assert!(
                interval.abs_diff(RENEW_INTERVAL) <= 2 * STEP,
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

        assert!(harness.ends.borrow().is_empty());
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_cannot_renew_steps_down_in_time() {
    run_scene(None, |harness| async move {
        harness.pass(7.0).await;
        let sent_at = harness.api.writes().last().unwrap().at;
        harness.api.behave(Behavior::Refuses(500));
        let elapsed = harness.end(sent_at).await;
        assert!(elapsed.abs_diff(RENEW_DEADLINE) <= 2 * STEP, "{elapsed:?}");

        harness.pass(0.03).await;
        assert!(!harness.leads());
        let attempts = harness.api.calls();
        assert!((5..=10).contains(&attempts.len()), "{attempts:#?}");

        // The Lease still names this replica, so it becomes the leader again as soon as it can
        // write.
        harness.pass(10.0).await;
        assert!(!harness.leads());

        harness.api.behave(Behavior::Normal);
        harness.pass(2.1).await;
        assert!(harness.leads());
        assert_eq!(harness.spec()["leaseTransitions"], 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_failed_renewal_is_retried_in_time() {
    run_scene(None, |harness| async move {
        harness.pass(9.0).await;
        harness.api.behave(Behavior::Refuses(500));
        harness.pass(2.0).await;
        harness.api.behave(Behavior::Normal);

        harness.api.calls();
        harness.pass(30.0).await;
        assert!(harness.leads() && harness.ends.borrow().is_empty());

        let renewals = harness.api.writes().len();
        assert!((5..=8).contains(&renewals), "{renewals} renewals");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn leadership_counts_from_before_the_write_was_sent() {
    let latency = Duration::from_millis(2_800);
    run_scene(None, |harness| async move {
        harness.api.behave(Behavior::Slow(latency));
        harness.pass(6.0).await;
        assert!(harness.leads());
        let created_at = only(harness.api.writes()).at;

        harness.api.behave(Behavior::Refuses(500));
        // The server applies the write halfway through the call.
        let elapsed = harness.end(created_at).await + latency / 2;
        assert!(elapsed.abs_diff(RENEW_DEADLINE) <= 2 * STEP, "{elapsed:?}");

        // The same applies to a renewal.
        harness.api.behave(Behavior::Normal);
        harness.pass(2.1).await;
        harness.api.behave(Behavior::Slow(latency));
        harness.api.calls();
        harness.pass(11.0).await;
        assert!(harness.leads());
        let renewed_at = only(harness.api.writes()).at;

        harness.api.behave(Behavior::Refuses(500));
        let elapsed = harness.end(renewed_at).await + latency / 2;
        assert!(elapsed.abs_diff(RENEW_DEADLINE) <= 2 * STEP, "{elapsed:?}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_without_answers_steps_down_in_time() {
    run_scene(None, |harness| async move {
        harness.pass(9.0).await;
        let sent_at = harness.api.writes().last().unwrap().at;

        harness.api.behave(Behavior::Silent);
        let elapsed = harness.end(sent_at).await;
        assert!(elapsed.abs_diff(RENEW_DEADLINE) <= 2 * STEP, "{elapsed:?}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_lost_answer_does_not_end_the_leadership() {
    run_scene(None, |harness| async move {
        harness.pass(9.0).await;
        harness.api.behave(Behavior::Lossy);
        harness.pass(2.0).await;
        harness.api.behave(Behavior::Normal);

        harness.pass(20.0).await;
        assert!(harness.leads() && harness.ends.borrow().is_empty());
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn an_edit_of_labels_does_not_end_the_leadership() {
    run_scene(None, |harness| async move {
        harness.pass(6.0).await;
        let label = json!({"metadata": {"labels": {"team": "a"}}});
        harness.api.patch(LEASE, &label);

        harness.pass(20.0).await;
        assert!(harness.leads() && harness.ends.borrow().is_empty());
        let lease = harness.api.get(LEASE).unwrap();
        assert_eq!(lease["metadata"]["labels"]["team"], "a");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_was_deposed_leaves_the_lease_to_its_successor() {
    run_scene(None, |harness| async move {
        harness.pass(6.0).await;
        harness.api.put(LEASE, held_by("other"));
        harness.api.calls();

        harness.pass(4.1).await;
        assert!(!harness.leads());
        assert_eq!(*harness.ends.borrow(), [json!("other")]);

        harness.pass(10.0).await;
        assert_eq!(harness.api.writes().len(), 0);
        assert_eq!(harness.holder(), "other");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_deleted_lease_is_recreated() {
    run_scene(None, |harness| async move {
        harness.pass(6.0).await;
        harness.api.delete(LEASE);

        harness.pass(4.1).await;
        assert!(harness.leads());
        assert_eq!(harness.holder(), json!(harness.identity));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn after_a_suspend_a_leader_does_not_write() {
    run_scene(None, |harness| async move {
        harness.pass(6.0).await;
        harness.api.calls();

        // Simulate a suspend: the clock jumps ahead, but tokio's timers do not.
        harness.hand.advance(Duration::from_secs(20));

        harness.pass(0.05).await;
        assert_eq!(harness.ends.borrow().len(), 1);
        assert_eq!(harness.api.calls()[0].method, Method::GET);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn on_drain_the_work_ends_before_the_lease_is_released() {
    run_scene(None, |harness| async move {
        harness.pass(6.0).await;
        let before = harness.spec();
        harness.api.calls();

        harness.drain.start();
        harness.pass(0.05).await;

        assert!(harness.has_ended.get() && !harness.leads());
        assert_eq!(*harness.ends.borrow(), [json!(harness.identity)]);
        assert_eq!(only(harness.api.writes()).code, 200);
        let after = harness.spec();
        assert_eq!(after["holderIdentity"], "");
        assert_eq!(after["leaseTransitions"], before["leaseTransitions"]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_drains_writes_nothing() {
    run_scene(Some(held_by("other")), |harness| async move {
        harness.pass(6.0).await;

        harness.drain.start();
        harness.pass(0.05).await;
        assert!(harness.has_ended.get());

        harness.pass(30.0).await;
        assert_eq!(harness.api.writes().len(), 0);
    })
    .await;
}
