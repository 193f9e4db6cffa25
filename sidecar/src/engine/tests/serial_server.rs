//! A simulated server that works on one request after another, and the connection to it.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use pawl_kit::clock::Clock;
use pawl_lock::Instant;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

/// Responses that are ready within this time share a packet.
const PACKET_TIME: Duration = Duration::from_millis(10);

/// What delays the responses of a server, apart from its work. They still arrive in order.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct LatencyPattern {
    pub(super) round_trip: Duration,
    /// Each packet takes a random part of this time longer.
    pub(super) jitter: Duration,
    /// One packet in a hundred takes this much longer, as if it were lost once.
    pub(super) retransmission: Duration,
    /// The server does no work for this time at the start of each `stall_period`.
    pub(super) stall: Duration,
    pub(super) stall_period: Duration,
    pub(super) seed: u64,
}

impl LatencyPattern {
    /// Returns the first instant from `at` on at which the server works.
    fn after_stall(&self, at: Instant) -> Instant {
        let age = at.saturating_since(Instant::default());
        let phase = age.as_nanos() % self.stall_period.as_nanos().max(1);
        at.saturating_add(self.stall.saturating_sub(Duration::from_nanos_u128(phase)))
    }

    /// Returns the time on the network of a response that is ready at `at`.
    fn delay(&self, at: Instant) -> Duration {
        let packet = at.saturating_since(Instant::default()).as_nanos() / PACKET_TIME.as_nanos();
        let mut rng = StdRng::seed_from_u64((self.seed << 32) + u64::try_from(packet).unwrap());

        let retransmissions = u32::from(rng.random_ratio(1, 100));
        self.round_trip + self.jitter.mul_f64(rng.random()) + self.retransmission * retransmissions
    }
}

/// Takes a fixed time for each request, also if its caller no longer waits for the response.
#[derive(Debug)]
pub(super) struct SerialServer {
    clock: Clock,
    service_time: Duration,
    pattern: LatencyPattern,
    busy_until: Mutex<Instant>,
    last_arrival: Mutex<Instant>,
}

impl SerialServer {
    pub(super) fn new(clock: &Clock, service_time: Duration, pattern: LatencyPattern) -> Arc<Self> {
        Arc::new(Self {
            clock: clock.clone(),
            service_time,
            pattern,
            busy_until: Mutex::default(),
            last_arrival: Mutex::default(),
        })
    }

    /// Waits until the response to one more request has arrived.
    pub(super) async fn serve(&self) {
        let free_at = self.clock.now().saturating_add(self.backlog());
        let started_at = self.pattern.after_stall(free_at);
        let done_at = started_at.saturating_add(self.service_time);
        *self.busy_until.lock().unwrap() = done_at;

        let arrival = done_at.saturating_add(self.pattern.delay(done_at));
        let arrival = arrival.max(*self.last_arrival.lock().unwrap());
        *self.last_arrival.lock().unwrap() = arrival;
        self.clock.sleep_until(arrival).await;
    }

    /// Returns how long the server needs for the requests that it has.
    pub(super) fn backlog(&self) -> Duration {
        let busy_until = *self.busy_until.lock().unwrap();
        busy_until.saturating_since(self.clock.now())
    }
}
