//! Tests of breaking a lease from another sidecar.

use std::time::Duration;

use pawl_lock::{
    FencingToken, KeyPrefix, LossReason,
    backend::{BackendEvent, CallOutcome, ErrorCategory, EventHandler as _},
    breaks::BrokenLease,
    lease::LockMode,
};
use tokio::task::{JoinHandle, spawn_local};

use super::{
    floods::overload,
    harness::{
        Harness, ScriptedResponse, key, poll_once, run_tasks, settings, wait_secs, with_harness,
    },
};
use crate::{
    engine::{AcquireOptions, EngineError, LeaseInfo},
    metrics::BackendOperation,
};

const SPEC: &str = "{backend: {memory: {}}, lease: {ttl: 10s, retain: 60s}, keys: {allow: [a, b]}}";
const FAILURE: ScriptedResponse =
    ScriptedResponse::Fail(ErrorCategory::Connection, CallOutcome::NotApplied);

type BreakResult = Result<BrokenLease, EngineError>;

/// Runs a test with the holder's sidecar and that of the person on call.
fn with_two_sidecars(test: impl AsyncFnOnce(&Harness, &Harness)) {
    with_two_sidecars_of(SPEC, test);
}

fn with_two_sidecars_of(spec: &str, test: impl AsyncFnOnce(&Harness, &Harness)) {
    with_harness(spec, async |holder| {
        let on_call = holder.another_sidecar();
        on_call.apply_policies(vec![settings("p", spec)]);
        let driver = on_call.start_engine();
        run_tasks().await;

        test(&holder, &on_call).await;
        driver.abort();
    });
}

fn token(lease: &LeaseInfo) -> FencingToken {
    lease.grants[0].token
}

async fn acquire_shared(at: &Harness) -> LeaseInfo {
    let options = AcquireOptions {
        mode: LockMode::Shared,
        ..wait_secs(1)
    };
    at.advance(Duration::from_millis(100)).await;
    let waiter = at.begin_acquire("a", options).unwrap();
    at.finish(waiter).await.unwrap()
}

/// Starts a break, and runs until its request is stored.
async fn start_break(at: &Harness, name: &str, token: FencingToken) -> JoinHandle<BreakResult> {
    let engine = at.engine.clone();
    let policy = at.policy();
    let key = key(name);
    let task =
        spawn_local(async move { engine.request_break(&policy, &key, token, "INC-7").await });
    run_tasks().await;
    task
}

async fn finish(harness: &Harness, task: JoinHandle<BreakResult>) -> BreakResult {
    for _ in 0..300 {
        if task.is_finished() {
            return task.await.unwrap();
        }
        harness.advance(Duration::from_millis(50)).await;
    }
    panic!("the break did not finish within 15 s");
}

async fn break_lease(at: &Harness, name: &str, token: FencingToken) -> BreakResult {
    finish(at, start_break(at, name, token).await).await
}

fn is_broken(holder: &Harness, lease: &LeaseInfo) -> bool {
    match holder.engine.get_lease(&lease.lease_id) {
        Ok(_) => false,
        Err(EngineError::Lost { reason, .. }) => reason == LossReason::Broken,
        Err(error) => panic!("{error}"),
    }
}

#[test]
fn a_lease_is_broken_with_all_its_keys_which_stay_closed_until_its_reported_expiry() {
    with_two_sidecars(async |holder, on_call| {
        let waiter = holder.begin_multi_key_acquire(&["a", "b"], wait_secs(1));
        let lease = holder.finish(waiter.unwrap()).await.unwrap();
        let mut waiters = ["a", "b"].map(|key| on_call.begin_acquire(key, wait_secs(30)).unwrap());

        let broken = break_lease(on_call, "a", token(&lease)).await.unwrap();

        assert!(is_broken(holder, &lease));
        assert_eq!(holder.engine.break_note(&lease.lease_id).unwrap(), "INC-7");
        assert!(broken.free_in > Duration::from_secs(9), "{broken:?}");
        holder.advance_secs(9).await;
        assert!(waiters.iter_mut().all(|it| poll_once(it).is_none()));
        holder.advance_secs(1).await;
        assert!(waiters.iter_mut().all(|it| poll_once(it).unwrap().is_ok()));
    });
}

#[test]
fn the_response_arrives_although_the_owner_releases_at_once() {
    with_two_sidecars(async |holder, on_call| {
        let lease = holder.grant("a");
        let task = start_break(on_call, "a", token(&lease)).await;
        assert!(is_broken(holder, &lease));

        holder.release(&lease.lease_id).await.unwrap_err();
        run_tasks().await;

        finish(on_call, task).await.unwrap();
        holder.advance(Duration::from_millis(500)).await;
        on_call.grant("a");
    });
}

#[test]
fn the_time_until_the_key_is_free_includes_the_life_of_the_response() {
    with_two_sidecars(async |holder, on_call| {
        let lease = holder.grant("a");
        // Its reported expiry has passed by then, so nothing else keeps the key closed.
        holder.advance_secs(11).await;

        let broken = break_lease(on_call, "a", token(&lease)).await.unwrap();

        holder.advance(broken.free_in).await;
        on_call.grant("a");
    });
}

#[test]
fn a_request_that_is_read_late_spares_the_next_lease_and_seals_the_hold() {
    with_two_sidecars(async |holder, on_call| {
        let first = holder.grant("a");
        let mut waiters = [(); 2].map(|()| holder.begin_acquire("a", wait_secs(30)).unwrap());
        holder.script.set(BackendOperation::Break, FAILURE);
        let task = start_break(on_call, "a", token(&first)).await;

        holder.release(&first.lease_id).await.unwrap();
        let second = poll_once(&mut waiters[0]).unwrap().unwrap();
        assert_eq!(token(&second).get(), token(&first).get() + 1);
        holder
            .script
            .set(BackendOperation::Break, ScriptedResponse::Forward);

        let result = finish(on_call, task).await;
        let Err(EngineError::OtherLease { leases, .. }) = result else {
            panic!("{result:?}");
        };
        assert_eq!(leases.len(), 1);
        assert_eq!(leases[0].token, token(&second));
        assert!(!is_broken(holder, &second));

        holder.release(&second.lease_id).await.unwrap();
        let [_, third] = waiters;
        let third = holder.finish(third).await.unwrap();
        assert!(token(&third).get() > token(&second).get() + 1);
    });
}

#[test]
fn an_earlier_shared_lease_is_found_by_its_token_and_the_others_stay() {
    with_two_sidecars(async |holder, on_call| {
        let hung = acquire_shared(holder).await;
        let healthy = acquire_shared(holder).await;
        let own = acquire_shared(on_call).await;

        break_lease(on_call, "a", token(&hung)).await.unwrap();

        assert!(is_broken(holder, &hung));
        assert!(!is_broken(holder, &healthy) && !is_broken(on_call, &own));
        acquire_shared(holder).await;
    });
}

#[test]
fn a_hint_without_a_stored_request_ends_no_lease() {
    with_two_sidecars(async |holder, _| {
        let lease = holder.grant("a");
        let backend = holder.policy().backend().unwrap();

        for name in ["a", "b"] {
            let hint = BackendEvent::BreakRequested { key: key(name) };
            backend.mailbox.notify(hint);
        }
        holder.advance_secs(10).await;

        assert!(!is_broken(holder, &lease));
        assert_eq!(holder.script.calls(BackendOperation::Break), 1);
    });
}

#[test]
fn a_holder_that_does_not_respond_is_reported_after_a_ttl() {
    with_two_sidecars(async |holder, on_call| {
        let lease = holder.grant("a");
        holder.script.set(BackendOperation::Break, FAILURE);

        let task = start_break(on_call, "a", token(&lease)).await;
        holder.advance_secs(10).await;
        assert!(!task.is_finished());

        let result = finish(on_call, task).await;
        let is_unanswered = matches!(result, Err(EngineError::BreakUnanswered { .. }));
        assert!(is_unanswered, "{result:?}");
        assert!(!is_broken(holder, &lease));
    });
}

#[test]
fn a_hold_that_ends_without_a_response_is_reported_as_released_or_expired() {
    for is_dead in [false, true] {
        with_two_sidecars(async |holder, on_call| {
            let lease = holder.grant("a");
            holder.script.set(BackendOperation::Break, FAILURE);
            let task = start_break(on_call, "a", token(&lease)).await;

            if is_dead {
                holder.script.set_all(&FAILURE);
            } else {
                holder.release(&lease.lease_id).await.unwrap();
            }

            let result = finish(on_call, task).await;
            let Err(EngineError::EndedBeforeBreak { has_expired, .. }) = result else {
                panic!("{result:?}");
            };
            assert_eq!(has_expired, is_dead);
        });
    }
}

#[test]
fn two_requests_for_one_hold_each_get_their_own_response() {
    with_two_sidecars(async |holder, on_call| {
        let lease = holder.grant("a");
        let unused = FencingToken::try_new(token(&lease).get() + 1).unwrap();
        holder.script.set(BackendOperation::Break, FAILURE);
        let wrong = start_break(on_call, "a", unused).await;
        let right = start_break(on_call, "a", token(&lease)).await;

        holder
            .script
            .set(BackendOperation::Break, ScriptedResponse::Forward);

        let result = finish(on_call, wrong).await;
        let is_refused = matches!(
            result,
            Err(EngineError::OtherLease { .. } | EngineError::NoLease { .. })
        );
        assert!(is_refused, "{result:?}");
        finish(on_call, right).await.unwrap();
    });
}

#[test]
fn a_key_that_the_policy_does_not_allow_is_refused_without_a_call() {
    with_two_sidecars(async |_, on_call| {
        let policy = on_call.policy();
        let token = FencingToken::MIN;

        for result in [
            on_call.engine.break_lease(&policy, &key("c"), token, "r"),
            break_lease(on_call, "c", token).await,
        ] {
            let is_refused = matches!(result, Err(EngineError::KeyNotAllowed { .. }));
            assert!(is_refused, "{result:?}");
        }
        assert_eq!(on_call.script.calls(BackendOperation::Break), 0);
    });
}

#[test]
fn a_drain_waits_until_the_response_can_have_been_read() {
    with_harness(SPEC, async |on_call| {
        let holder = on_call.another_sidecar();
        holder.apply_policies(vec![settings("p", SPEC)]);
        let driver = holder.start_engine();
        run_tasks().await;
        let lease = holder.grant("a");
        holder.set_latency(BackendOperation::Break, Duration::from_secs(1));
        let _task = start_break(&on_call, "a", token(&lease)).await;
        holder.advance_secs(1).await;

        holder.release(&lease.lease_id).await.unwrap_err();
        holder.drain.start();
        holder.advance(Duration::from_millis(1_400)).await;
        assert!(!driver.is_finished());

        holder.advance(Duration::from_millis(200)).await;
        assert!(driver.is_finished());
    });
}

#[test]
fn a_lease_past_its_reported_expiry_is_reported_as_broken_and_then_released() {
    for is_shared in [false, true] {
        with_two_sidecars(async |holder, on_call| {
            let lease = if is_shared {
                acquire_shared(holder).await
            } else {
                holder.grant("a")
            };
            holder.advance_secs(11).await;
            holder.set_latency(BackendOperation::Break, Duration::from_millis(700));

            break_lease(on_call, "a", token(&lease)).await.unwrap();

            assert!(is_broken(holder, &lease));
            // The write returns after its latency, and the release follows 500 ms later.
            holder.advance(Duration::from_millis(1_300)).await;
            on_call.grant("a");
        });
    }
}

#[test]
fn a_token_that_is_granted_after_the_request_is_not_broken() {
    with_two_sidecars(async |holder, on_call| {
        let first = holder.grant("a");
        let mut waiter = holder.begin_acquire("a", wait_secs(30)).unwrap();
        let next_token = FencingToken::try_new(token(&first).get() + 1).unwrap();
        holder.script.set(BackendOperation::Break, FAILURE);
        let task = start_break(on_call, "a", next_token).await;

        holder.release(&first.lease_id).await.unwrap();
        let second = poll_once(&mut waiter).unwrap().unwrap();
        assert_eq!(token(&second), next_token);
        holder
            .script
            .set(BackendOperation::Break, ScriptedResponse::Forward);

        let result = finish(on_call, task).await;
        let is_refused = matches!(result, Err(EngineError::OtherLease { .. }));
        assert!(is_refused, "{result:?}");
        holder.advance_secs(10).await;
        assert!(!is_broken(holder, &second));

        break_lease(on_call, "a", next_token).await.unwrap();
    });
}

#[test]
fn a_response_counts_the_leases_that_it_omits_and_those_can_be_broken() {
    with_two_sidecars(async |holder, on_call| {
        let mut leases = Vec::new();
        for _ in 0..10 {
            leases.push(acquire_shared(holder).await);
        }

        let result = break_lease(on_call, "a", FencingToken::MIN).await;
        let Err(EngineError::OtherLease {
            leases: listed,
            omitted,
            ..
        }) = result
        else {
            panic!("{result:?}");
        };
        assert_eq!((listed.len(), omitted), (8, 2));

        break_lease(on_call, "a", token(&leases[8])).await.unwrap();
        assert!(is_broken(holder, &leases[8]));
    });
}

#[test]
fn every_sidecar_with_a_shared_hold_is_asked() {
    with_two_sidecars(async |_, on_call| {
        let mut readers = Vec::new();
        for _ in 0..10 {
            let reader = on_call.another_sidecar();
            reader.apply_policies(vec![settings("p", SPEC)]);
            let driver = reader.start_engine();
            run_tasks().await;
            let hung = acquire_shared(&reader).await;
            readers.push((reader, hung, driver));
        }
        for (reader, ..) in &readers {
            acquire_shared(reader).await;
        }

        for (reader, hung, _) in readers.iter().rev() {
            break_lease(on_call, "a", token(hung)).await.unwrap();
            assert!(is_broken(reader, hung));
        }
    });
}

#[test]
fn an_overloaded_sidecar_refuses_a_remote_break_and_a_list_of_all_keys() {
    let spec = "{backend: {memory: {}}, lease: {ttl: 10s}}";
    with_harness(spec, async |harness| {
        let _acquires = overload(&harness).await;

        let broken = break_lease(&harness, "a", FencingToken::MIN).await;
        let is_refused = matches!(broken, Err(EngineError::Overloaded { .. }));
        assert!(is_refused, "{broken:?}");

        let policy = harness.policy();
        let prefix = KeyPrefix::default();
        let listed = harness.engine.list_keys(&policy, &prefix, None);
        let listed = poll_once(&mut Box::pin(listed));
        let is_refused = matches!(listed, Some(Err(EngineError::Overloaded { .. })));
        assert!(is_refused, "{listed:?}");
    });
}

#[test]
fn breaks_of_many_keys_at_once_all_succeed() {
    let spec = "{backend: {memory: {}}, lease: {ttl: 10s}}";
    with_two_sidecars_of(spec, async |holder, on_call| {
        let names: Vec<_> = (0..300).map(|number| format!("k{number}")).collect();
        let leases: Vec<_> = names.iter().map(|name| holder.grant(name)).collect();
        holder.set_latency(BackendOperation::Break, Duration::from_millis(50));

        let mut tasks = Vec::new();
        for (name, lease) in names.iter().zip(&leases) {
            tasks.push(start_break(on_call, name, token(lease)).await);
        }

        for task in tasks {
            finish(on_call, task).await.unwrap();
        }
        assert!(leases.iter().all(|lease| is_broken(holder, lease)));
    });
}

#[test]
fn callers_that_take_turns_at_one_hold_do_not_time_out() {
    with_two_sidecars(async |holder, on_call| {
        let mut readers = Vec::new();
        for _ in 0..9 {
            readers.push(acquire_shared(holder).await);
        }
        // Each turn takes two seconds, so all of them take longer than the ttl.
        holder.set_latency(BackendOperation::Break, Duration::from_secs(1));

        let mut tasks = Vec::new();
        for reader in &readers[..8] {
            tasks.push(start_break(on_call, "a", token(reader)).await);
        }
        holder.advance_secs(12).await;
        assert!(!tasks.iter().all(JoinHandle::is_finished));
        // No response is overwritten before its caller has read it, so nobody needs a second turn.
        holder.advance_secs(8).await;

        for task in tasks {
            assert!(task.is_finished());
            task.await.unwrap().unwrap();
        }
        assert!(readers[..8].iter().all(|lease| is_broken(holder, lease)));
        assert!(!is_broken(holder, &readers[8]));
    });
}
