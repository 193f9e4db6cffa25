//! Tests of handovers that arrive together with the news that messages were lost.

use pawl_lock::{
    BackendToken,
    backend::{BackendEvent, EventHandler as _, HoldGrant},
};

use super::harness::{Harness, poll_once, run_tasks, settings, wait_secs, with_harness};

const SPEC: &str = "{backend: {memory: {}}}";

fn notify(harness: &Harness, policy: &str, event: BackendEvent) {
    let policy = harness.engine.find_policy(policy).unwrap();
    policy.backend().unwrap().mailbox.notify(event);
}

/// Returns a handover that matches the last acquire, which the backend knows nothing of.
fn forged_handover(harness: &Harness) -> BackendEvent {
    let request = harness.script.last_acquire.lock().unwrap().clone().unwrap();
    BackendEvent::Granted {
        key: request.key,
        hold: request.hold,
        sequence: request.queue_entry.unwrap().sequence,
        granted: HoldGrant {
            token: BackendToken::try_new(77).unwrap(),
            previous: None,
            session: 0,
            valid_for: None,
            remote_waiter: None,
        },
    }
}

/// The first message publishes the id, even if the resync belongs to another policy, whose mailbox
/// is read first. Without a resync, a matching id is trusted, so the messages are well formed.
#[test]
fn no_handover_is_trusted_after_one_that_arrived_during_a_resync() {
    for resynced_policy in [None, Some("p"), Some("other")] {
        with_harness(SPEC, async |holder| {
            let pod = holder.another_sidecar();
            pod.apply_policies(vec![settings("p", SPEC), settings("other", SPEC)]);
            let driver = pod.start_engine();
            run_tasks().await;

            holder.grant("a");
            let mut waiter = pod.begin_acquire("a", wait_secs(9)).unwrap();
            run_tasks().await;

            if let Some(policy) = resynced_policy {
                notify(&pod, policy, BackendEvent::Resync);
            }
            for _ in 0..2 {
                notify(&pod, "p", forged_handover(&pod));
                run_tasks().await;
            }

            let is_granted = matches!(poll_once(&mut waiter), Some(Ok(_)));
            assert_eq!(is_granted, resynced_policy.is_none(), "{resynced_policy:?}");
            driver.abort();
        });
    }
}
