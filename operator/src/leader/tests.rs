//! Tests of the election against an API server in memory, in paused time.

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
const STEP: Duration = Duration::from_millis(10);

/// One replica with its environment, and what the test observes of it.
struct Scene {
    api: FakeApi,
    clock: Clock,
    hand: ManualClockHandle,
    drain: Drain,
    identity: String,
    gauge: IntGauge,
    works: Cell<bool>,
    /// The holder of the Lease each time the work was dropped.
    ends: RefCell<Vec<Value>>,
    has_ended: Cell<bool>,
}

impl Scene {
    async fn pass(&self, seconds: f64) {
        tokio::time::sleep(Duration::from_secs_f64(seconds)).await;
    }

    /// Whether the replica leads. Checks that gauge and work agree.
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

    /// Waits until the replica stops leading; returns how long after `since` that was.
    async fn end(&self, since: Instant) -> Duration {
        while self.leads() {
            tokio::time::sleep(STEP).await;
        }
        self.clock.now().saturating_since(since)
    }
}

/// Work that records when it is dropped.
struct Working(Rc<Scene>);

impl Working {
    async fn begin(scene: Rc<Scene>) {
        scene.works.set(true);
        let _working = Self(scene);
        std::future::pending::<()>().await;
    }
}

impl Drop for Working {
    fn drop(&mut self) {
        self.0.works.set(false);
        self.0.ends.borrow_mut().push(self.0.holder());
    }
}

/// Runs a scenario with one replica and this Lease.
async fn run_scene<F: Future<Output = ()>>(
    lease: Option<Value>,
    scenario: impl FnOnce(Rc<Scene>) -> F,
) {
    let (clock, hand) = Clock::manual();
    let (api, client, serving) = FakeApi::new(clock.clone());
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
    let scene = Rc::new(Scene {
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
    let signal = scene.drain.signal();
    let run = async {
        election
            .run(signal, || Working::begin(Rc::clone(&scene)))
            .await;
        scene.has_ended.set(true);
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = run => {}
        _ = async { tokio::join!(serving, in_step(&scene.hand, STEP)) } => {}
        () = scenario(Rc::clone(&scene)) => {}
    }
}

/// A Lease that another replica holds, whose clock is years behind.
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
    run_scene(None, |scene| async move {
        scene.pass(0.5).await;
        assert!(scene.leads());
        let made = only(scene.api.writes());
        assert_eq!((made.method, made.code), (Method::POST, 200));
        assert_eq!(
            Some(made.path.as_str()),
            LEASE.strip_suffix("/pawl-operator")
        );
        let now = "2026-01-01T00:00:00.000000Z";
        assert_eq!(
            scene.spec(),
            json!({
                "holderIdentity": scene.identity, "leaseDurationSeconds": 15, "leaseTransitions": 0,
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
    let retried = RENEW_INTERVAL + CALL_TIMEOUT + Duration::from_secs(2) + CALL_TIMEOUT;
    assert!(retried < RENEW_DEADLINE, "one renewal may fail");
}

#[tokio::test(start_paused = true)]
async fn a_holder_expires_by_the_followers_clock_alone() {
    run_scene(Some(held_by("other")), |scene| async move {
        scene.pass(14.9).await;
        assert!(!scene.leads());
        assert_eq!(scene.api.writes().len(), 0);
        scene.pass(2.2).await;
        assert!(scene.leads());
        let taken = only(scene.api.writes());
        assert_eq!((taken.method, taken.code), (Method::PUT, 200));
        assert_eq!(taken.body["metadata"]["resourceVersion"], "1");
        let spec = scene.spec();
        assert_eq!(spec["holderIdentity"], json!(scene.identity));
        assert_eq!(
            (&spec["leaseTransitions"], &spec["leaseDurationSeconds"]),
            (&json!(4), &json!(15))
        );
        assert_eq!(spec["acquireTime"], spec["renewTime"]);
        let written = spec["renewTime"].as_str().unwrap();
        assert!(written.starts_with("2026-01-01T00:00:1"), "{written}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn missing_fields_are_filled_when_the_lease_is_acquired() {
    let strange = json!({"spec": {"leaseDurationSeconds": 3600, "leaseTransitions": 7}});
    run_scene(Some(strange), |scene| async move {
        scene.pass(0.5).await;
        assert!(scene.leads());
        let spec = scene.spec();
        assert_eq!(
            (&spec["leaseTransitions"], &spec["leaseDurationSeconds"]),
            (&json!(8), &json!(15))
        );
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_holder_that_renews_keeps_the_lease() {
    run_scene(Some(held_by("other")), |scene| async move {
        for minute in 0..12 {
            scene.pass(5.0).await;
            let renewed = format!("2020-01-01T00:{minute:02}:05.000000Z");
            let patch = json!({"spec": {"renewTime": renewed}});
            scene.api.patch(LEASE, &patch);
        }
        assert!(!scene.leads());
        let calls = scene.api.calls();
        assert!(calls.iter().all(|call| call.method == Method::GET));
        assert!((30..=61).contains(&calls.len()), "{} reads", calls.len());
        // After a release, a follower takes over at its next attempt.
        scene
            .api
            .patch(LEASE, &json!({"spec": {"holderIdentity": ""}}));
        scene.pass(2.1).await;
        assert!(scene.leads());
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_loses_the_race_follows() {
    run_scene(None, |scene| async move {
        // Another replica writes first: once when the Lease is created, and once when an expired one is taken over.
        scene.api.race_next_write(LEASE, held_by("first"));
        scene.pass(0.5).await;
        assert!(!scene.leads());
        assert_eq!(only(scene.api.writes()).code, 409);
        scene.api.race_next_write(LEASE, held_by("second"));
        scene.pass(18.0).await;
        assert!(!scene.leads());
        assert_eq!(only(scene.api.writes()).code, 409);
        assert_eq!(scene.holder(), "second");
        scene.pass(12.0).await;
        assert!(!scene.leads());
        assert_eq!(scene.api.writes().len(), 0);
        scene.pass(8.0).await;
        assert!(scene.leads());
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_follower_retries_after_errors() {
    run_scene(None, |scene| async move {
        for trouble in [Behavior::Refuses(500), Behavior::Silent] {
            scene.api.behave(trouble);
            scene.pass(10.0).await;
            assert!(!scene.leads());
        }
        scene.api.behave(Behavior::Normal);
        scene.pass(5.1).await;
        assert!(scene.leads());
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_renews_every_five_seconds() {
    run_scene(None, |scene| async move {
        scene.pass(61.0).await;
        assert!(scene.leads());
        let writes = scene.api.writes();
        assert_eq!(writes.len(), 13);
        assert!(writes.iter().all(|call| call.code == 200));
        for pair in writes.windows(2) {
            let pause = pair[1].at.saturating_since(pair[0].at);
            assert!(pause.abs_diff(RENEW_INTERVAL) <= 2 * STEP, "{pause:?}");
            let (before, after) = (&pair[0].body["spec"], &pair[1].body["spec"]);
            // Followers count from the last change, so each renewal has to change the object.
            assert!(before["renewTime"].as_str() < after["renewTime"].as_str());
            for kept in ["holderIdentity", "acquireTime", "leaseTransitions"] {
                assert_eq!(before[kept], after[kept]);
            }
        }
        assert!(scene.ends.borrow().is_empty());
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_cannot_renew_steps_down_in_time() {
    run_scene(None, |scene| async move {
        scene.pass(7.0).await;
        let sent = scene.api.writes().last().unwrap().at;
        scene.api.behave(Behavior::Refuses(500));
        let after = scene.end(sent).await;
        assert!(after.abs_diff(RENEW_DEADLINE) <= 2 * STEP, "{after:?}");
        scene.pass(0.03).await;
        assert!(!scene.leads());
        let tries = scene.api.calls();
        assert!((5..=10).contains(&tries.len()), "{tries:#?}");
        // The Lease still names this replica, so it leads again as soon as it can write.
        scene.pass(10.0).await;
        assert!(!scene.leads());
        scene.api.behave(Behavior::Normal);
        scene.pass(2.1).await;
        assert!(scene.leads());
        assert_eq!(scene.spec()["leaseTransitions"], 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_failed_renewal_is_retried_in_time() {
    run_scene(None, |scene| async move {
        scene.pass(9.0).await;
        scene.api.behave(Behavior::Refuses(500));
        scene.pass(2.0).await;
        scene.api.behave(Behavior::Normal);
        scene.api.calls();
        scene.pass(30.0).await;
        assert!(scene.leads() && scene.ends.borrow().is_empty());
        let renewals = scene.api.writes().len();
        assert!((5..=8).contains(&renewals), "{renewals} renewals");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn leadership_counts_from_before_the_write_was_sent() {
    let way = Duration::from_millis(2_800);
    run_scene(None, |scene| async move {
        scene.api.behave(Behavior::Slow(way));
        scene.pass(6.0).await;
        assert!(scene.leads());
        let made = only(scene.api.writes()).at;
        scene.api.behave(Behavior::Refuses(500));
        // The server applies the write halfway through the call.
        let after = scene.end(made).await + way / 2;
        assert!(after.abs_diff(RENEW_DEADLINE) <= 2 * STEP, "{after:?}");

        // The same for a renewal.
        scene.api.behave(Behavior::Normal);
        scene.pass(2.1).await;
        scene.api.behave(Behavior::Slow(way));
        scene.api.calls();
        scene.pass(11.0).await;
        assert!(scene.leads());
        let renewed = only(scene.api.writes()).at;
        scene.api.behave(Behavior::Refuses(500));
        let after = scene.end(renewed).await + way / 2;
        assert!(after.abs_diff(RENEW_DEADLINE) <= 2 * STEP, "{after:?}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_without_answers_steps_down_in_time() {
    run_scene(None, |scene| async move {
        scene.pass(9.0).await;
        let sent = scene.api.writes().last().unwrap().at;
        scene.api.behave(Behavior::Silent);
        let after = scene.end(sent).await;
        assert!(after.abs_diff(RENEW_DEADLINE) <= 2 * STEP, "{after:?}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_lost_answer_does_not_end_the_leadership() {
    run_scene(None, |scene| async move {
        scene.pass(9.0).await;
        scene.api.behave(Behavior::Lossy);
        scene.pass(2.0).await;
        scene.api.behave(Behavior::Normal);
        scene.pass(20.0).await;
        assert!(scene.leads() && scene.ends.borrow().is_empty());
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn an_edit_of_labels_does_not_end_the_leadership() {
    run_scene(None, |scene| async move {
        scene.pass(6.0).await;
        let label = json!({"metadata": {"labels": {"team": "a"}}});
        scene.api.patch(LEASE, &label);
        scene.pass(20.0).await;
        assert!(scene.leads() && scene.ends.borrow().is_empty());
        let lease = scene.api.get(LEASE).unwrap();
        assert_eq!(lease["metadata"]["labels"]["team"], "a");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_was_deposed_leaves_the_lease_to_its_successor() {
    run_scene(None, |scene| async move {
        scene.pass(6.0).await;
        scene.api.put(LEASE, held_by("other"));
        scene.api.calls();
        scene.pass(4.1).await;
        assert!(!scene.leads());
        assert_eq!(*scene.ends.borrow(), [json!("other")]);
        scene.pass(10.0).await;
        assert_eq!(scene.api.writes().len(), 0);
        assert_eq!(scene.holder(), "other");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_deleted_lease_is_recreated() {
    run_scene(None, |scene| async move {
        scene.pass(6.0).await;
        scene.api.delete(LEASE);
        scene.pass(4.1).await;
        assert!(scene.leads());
        assert_eq!(scene.holder(), json!(scene.identity));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn after_a_suspend_a_leader_does_not_write() {
    run_scene(None, |scene| async move {
        scene.pass(6.0).await;
        scene.api.calls();
        scene.hand.advance(Duration::from_secs(20));
        scene.pass(0.05).await;
        assert_eq!(scene.ends.borrow().len(), 1);
        assert_eq!(scene.api.calls()[0].method, Method::GET);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn on_drain_the_work_ends_before_the_lease_is_released() {
    run_scene(None, |scene| async move {
        scene.pass(6.0).await;
        let before = scene.spec();
        scene.api.calls();
        scene.drain.start();
        scene.pass(0.05).await;
        assert!(scene.has_ended.get() && !scene.leads());
        assert_eq!(*scene.ends.borrow(), [json!(scene.identity)]);
        assert_eq!(only(scene.api.writes()).code, 200);
        let after = scene.spec();
        assert_eq!(after["holderIdentity"], "");
        assert_eq!(after["leaseTransitions"], before["leaseTransitions"]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_drains_writes_nothing() {
    run_scene(Some(held_by("other")), |scene| async move {
        scene.pass(6.0).await;
        scene.drain.start();
        scene.pass(0.05).await;
        assert!(scene.has_ended.get());
        scene.pass(30.0).await;
        assert_eq!(scene.api.writes().len(), 0);
    })
    .await;
}
