//! Runs the conformance suite on the backend `memory`.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use pawl_backends::{Scope, memory::MemoryStore};
use pawl_e2e::conformance::{Server, Traits};
use pawl_kit::clock::Clock;
use pawl_lock::Backend;

struct MemoryServer(MemoryStore);

fn start() -> Arc<dyn Server> {
    Arc::new(MemoryServer(MemoryStore::new(Clock::system())))
}

impl Server for MemoryServer {
    fn connect<'a>(&'a self, scope: &'a Scope) -> BoxFuture<'a, Arc<dyn Backend>> {
        Box::pin(async { Arc::new(self.0.connect(scope)) as Arc<dyn Backend> })
    }

    fn traits(&self) -> Traits {
        Traits {
            holds_expire: true,
            death_seen_within: Duration::ZERO,
            can_pause: false,
            can_restart: false,
            survives_restart: false,
            can_cut: false,
        }
    }
}

pawl_e2e::conformance!(start,
    except "its server cannot be restarted": [
        faults::tokens_climb_across_a_restart,
        faults::holds_and_a_restart,
    ],
    except "its server cannot be paused": [
        faults::calls_work_again_after_a_pause,
        faults::a_call_that_was_given_up_in_a_pause_never_holds,
    ],
    except "connections to its server cannot be cut": [
        faults::connections_cut_under_fire,
        faults::hints_come_again_after_a_cut,
    ],
);
