//! Runs the conformance suite on the backend `redlock`, with five servers without persistence.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use pawl_backends::{
    Participant, Scope,
    redlock::{RedlockBackend, RedlockConfig},
};
use pawl_e2e::{
    conformance::{ServerCapabilities, TestServer},
    server::{redis::RedisServer, redlock::RedisNodes},
};
use pawl_kit::clock::Clock;
use pawl_lock::{Backend, Ttl};

struct RedlockFixture(RedisNodes);

fn start() -> Arc<dyn TestServer> {
    Arc::new(RedlockFixture(RedisNodes::start(5)))
}

impl TestServer for RedlockFixture {
    fn connect<'a>(
        &'a self,
        scope: &'a Scope,
        participant: Participant,
    ) -> BoxFuture<'a, Arc<dyn Backend>> {
        Box::pin(async move {
            let config = RedlockConfig {
                // A node counts only after it has been up for `max_ttl`. The cases never restart a
                // single node, so the smallest value is safe and avoids minutes of waiting.
                max_ttl: Ttl::MIN,
                node_timeout: Some(Duration::from_secs(2)),
                participant,
                ..RedlockConfig::new(self.0.urls())
            };
            let backend =
                RedlockBackend::new(config, scope.clone(), rand::random(), Clock::system())
                    .expect("valid nodes");

            // Open the connections now, because a short ttl leaves little time for the first
            // response.
            drop(backend.check().await);
            Arc::new(backend) as Arc<dyn Backend>
        })
    }

    fn capabilities(&self) -> ServerCapabilities {
        ServerCapabilities {
            holds_expire: true,
            max_expiry_delay: Duration::ZERO,
            can_pause: true,
            can_restart: true,
            survives_restart: false,
            can_cut_connections: true,
        }
    }

    fn pause(&self) {
        self.0.iter().for_each(RedisServer::pause);
    }

    fn resume(&self) {
        self.0.iter().for_each(RedisServer::resume);
    }

    fn restart(&self) -> BoxFuture<'_, ()> {
        self.0.restart();
        Box::pin(async {})
    }

    fn cut_connections(&self) -> BoxFuture<'_, ()> {
        self.0.iter().for_each(RedisServer::kill_clients);
        Box::pin(async {})
    }
}

mod essential {
    use super::*;

    pawl_e2e::conformance!(start,
        except "it has no queue": [
            release::release_queues_the_next_attempt_behind_older_waiters,
            tokens::a_call_for_another_grant_has_no_effect,
            release::abandon_removes_a_queue_entry,
            events::abandoning_the_first_waiter_wakes_the_second,
            events::responses_report_the_oldest_waiter,
            contention::all_waiters_are_served_under_load,
            queue::fifo_serves_in_the_order_of_arrival,
            queue::fifo_backdates_queue_entries,
            queue::fifo_keeps_newcomers_behind_waiters,
            queue::a_dead_waiter_does_not_block_the_queue,
            queue::a_try_lock_removes_the_queue_entry,
            queue::shared_waiters_do_not_overtake_an_exclusive_one,
            queue::shared_waiters_at_the_front_are_served_together,
        ],
    );
}
