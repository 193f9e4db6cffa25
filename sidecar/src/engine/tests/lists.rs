//! Tests of the list of all held keys.

use pawl_lock::{KeyPrefix, backend::BackendProfile};

use super::harness::{ScriptedResponse, key, poll_once, run_tasks, with_harness};
use crate::metrics::BackendOperation;

#[test]
fn a_list_shares_the_limit_of_other_new_work() {
    with_harness("{backend: {memory: {}}}", async |harness| {
        let policy = harness.policy();
        let inspected = key("k");
        harness
            .script
            .set(BackendOperation::Inspect, ScriptedResponse::Hang);
        let mut inspections: Vec<_> = (0..BackendProfile::MEMORY.max_calls)
            .map(|_| Box::pin(harness.engine.inspect(&policy, &inspected)))
            .collect();
        for inspection in &mut inspections {
            poll_once(inspection);
        }
        run_tasks().await;
        let sent = harness.script.calls(BackendOperation::Inspect);

        let prefix = KeyPrefix::default();
        let mut list = Box::pin(harness.engine.list_keys(&policy, &prefix, None));
        assert!(poll_once(&mut list).is_none_or(|result| result.is_err()));
        run_tasks().await;

        assert_eq!(harness.script.calls(BackendOperation::Inspect), sent);
    });
}
