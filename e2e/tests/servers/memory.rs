//! Runs the conformance suite on the backend `memory`.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use pawl_backends::{Scope, memory::MemoryStore};
use pawl_e2e::conformance::{ServerCapabilities, TestServer};
use pawl_kit::clock::Clock;
use pawl_lock::Backend;

struct MemoryFixture(MemoryStore);

fn start() -> Arc<dyn TestServer> {
    Arc::new(MemoryFixture(MemoryStore::new(Clock::system())))
}

impl TestServer for MemoryFixture {
    fn connect<'a>(&'a self, scope: &'a Scope) -> BoxFuture<'a, Arc<dyn Backend>> {
        Box::pin(async { Arc::new(self.0.connect(scope)) as Arc<dyn Backend> })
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
    use super::*;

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
