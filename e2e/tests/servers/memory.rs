//! Runs the conformance suite on the backend `memory`.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use pawl_backends::{Participant, Scope, memory::MemoryStore};
use pawl_e2e::conformance::{ServerCapabilities, TestServer};
use pawl_kit::clock::Clock;
use pawl_lock::Backend;

struct MemoryFixture(MemoryStore);

fn start() -> Arc<dyn TestServer> {
    Arc::new(MemoryFixture(MemoryStore::new(Clock::system())))
}

impl TestServer for MemoryFixture {
    fn connect<'a>(
        &'a self,
        scope: &'a Scope,
        participant: Participant,
    ) -> BoxFuture<'a, Arc<dyn Backend>> {
        Box::pin(async { Arc::new(self.0.connect_as(scope, participant)) as Arc<dyn Backend> })
    }

    fn capabilities(&self) -> ServerCapabilities {
        ServerCapabilities {
            holds_expire: true,
            max_expiry_delay: Duration::ZERO,
            can_pause: false,
            can_restart: false,
            survives_restart: false,
            can_cut_connections: false,
        }
    }
}

mod essential {
    use pawl_backends::{RecordName, Store as _};
    use pawl_e2e::harness::{BackendHandle, acquire_request, key, wait_for};
    use pawl_lock::{Namespace, PolicyName};

    use super::*;

    /// After a restart of the sidecar, only the clock keeps its tokens increasing.
    #[tokio::test]
    async fn many_short_locks_leave_no_records_and_push_no_token_ahead_of_the_clock() {
        let names = (Namespace::try_new("a"), PolicyName::try_new("b"));
        let scope = Scope::for_policy(&names.0.unwrap(), &names.1.unwrap());
        let store = MemoryStore::new(Clock::system());
        let records = store.scoped(&scope);
        let sidecar = BackendHandle::new(Arc::new(store.connect(&scope)));
        let cycle = async |name: &str| {
            let hold = acquire_request(name);
            let token = sidecar.expect_granted(&hold).await.token;
            sidecar.expect_released(&hold, token).await;
            token
        };

        for number in 0..1_000 {
            let token = cycle(&format!("order/{number}")).await;
            // The two clocks are rounded separately.
            let lead = token.millis().cast_signed() - records.wall_clock_ms();
            assert!(lead <= 1, "{lead} ms");
        }

        let last_order = RecordName::Lock(key("order/999"));
        wait_for("a later write to delete the record")
            .until(async || {
                cycle("later").await;
                records.read(&last_order).await.unwrap().is_none()
            })
            .await;
    }

    pawl_e2e::conformance!(start,
        except "its server cannot be restarted": [
            faults::tokens_increase_across_a_restart,
            faults::a_hold_survives_a_restart_or_is_reported_lost,
        ],
        except "its server cannot be paused": [
            faults::calls_work_again_after_a_pause,
            faults::a_call_cancelled_during_a_pause_leaves_no_hold,
        ],
        except "connections to its server cannot be cut": [
            faults::connections_cut_under_load,
            faults::hints_resume_after_connections_are_cut,
        ],
    );
}
