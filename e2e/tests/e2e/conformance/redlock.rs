//! Runs the conformance suite on the backend `redlock`, with five servers without persistence.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use pawl_backends::{
    Scope,
    redlock::{Redlock, RedlockConfig},
};
use pawl_e2e::{
    conformance::{Server, Traits},
    server::{redis::RedisServer, redlock::RedisNodes},
};
use pawl_kit::clock::Clock;
use pawl_lock::{Backend, Ttl};

struct Fixture(RedisNodes);

fn start() -> Arc<dyn Server> {
    Arc::new(Fixture(RedisNodes::start(5)))
}

impl Server for Fixture {
    fn connect<'a>(&'a self, scope: &'a Scope) -> BoxFuture<'a, Arc<dyn Backend>> {
        Box::pin(async move {
            let config = RedlockConfig {
                // The cases never restart a single node, so the shortest ttl is sufficient and avoids a wait of
                // minutes.
                max_ttl: Ttl::MIN,
                node_timeout: Some(Duration::from_secs(2)),
                ..RedlockConfig::new(self.0.urls())
            };
            let backend = Redlock::new(config, scope.clone(), rand::random(), Clock::system())
                .expect("valid nodes");
            // Opens the connections, because a short ttl leaves little time for an answer.
            drop(backend.check().await);
            Arc::new(backend) as Arc<dyn Backend>
        })
    }

    fn traits(&self) -> Traits {
        Traits {
            holds_expire: true,
            death_seen_within: Duration::ZERO,
            can_pause: true,
            can_restart: true,
            survives_restart: false,
            can_cut: true,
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

    fn cut(&self) -> BoxFuture<'_, ()> {
        self.0.iter().for_each(RedisServer::kill_clients);
        Box::pin(async {})
    }
}

pawl_e2e::conformance!(start,
    except "it has no queue": [
        ending::release_leaves_the_next_in_its_place,
        ending::abandon_gives_up_a_place,
        events::an_abandoned_place_passes_the_turn_on,
        events::calls_tell_the_oldest_waiter,
        hammer::waiters_under_fire_are_all_served,
        queue::fifo_serves_in_the_order_of_arrival,
        queue::fifo_dates_places_back,
        queue::fifo_keeps_newcomers_behind_waiters,
        queue::a_dead_place_does_not_block,
        queue::a_try_gives_up_the_place,
        queue::shared_waiters_do_not_pass_an_exclusive_one,
        queue::shared_heads_are_served_together,
    ],
);
