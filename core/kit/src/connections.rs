//! Limits the connections of a server that anybody can reach.
//!
//! Refusing new connections at the limit would let one client lock all others out. So a new
//! connection closes the oldest one of the address that has the most.

use std::{collections::HashMap, net::IpAddr, time::Duration};

use tokio::{
    task::{AbortHandle, JoinSet},
    time::{Instant, timeout, timeout_at},
};

/// How long a new connection is safe from being closed, so that a burst of requests from one
/// address is served in turn. A full backlog then still drains within two seconds.
const MIN_LIFETIME: Duration = Duration::from_millis(100);

/// The open connections of a server, each served by its own task. Dropping the set closes them.
#[derive(Debug)]
pub struct ConnectionSet {
    max_connections: usize,
    tasks: JoinSet<()>,
    oldest_first: Vec<OpenConnection>,
}

#[derive(Debug)]
struct OpenConnection {
    peer: IpAddr,
    opened_at: Instant,
    task: AbortHandle,
}

impl ConnectionSet {
    /// Creates an empty set that holds at most `max_connections`.
    pub fn new(max_connections: usize) -> Self {
        Self {
            max_connections,
            tasks: JoinSet::new(),
            oldest_first: Vec::new(),
        }
    }

    /// Spawns `serve`, which serves a connection from `peer`. At the limit, this first closes
    /// another connection, which takes up to 100 ms.
    pub async fn serve(&mut self, peer: IpAddr, serve: impl Future<Output = ()> + Send + 'static) {
        while let Some(index) = self.next_to_close() {
            let closes_at = self.oldest_first[index].opened_at + MIN_LIFETIME;
            if timeout_at(closes_at, self.tasks.join_next()).await.is_err() {
                let closed = self.oldest_first.remove(index);
                tracing::debug!(peer = %closed.peer, "closing a connection, because the connection limit was reached");
                closed.task.abort();
            }
        }

        self.oldest_first.push(OpenConnection {
            peer,
            opened_at: Instant::now(),
            task: self.tasks.spawn(serve),
        });
    }

    /// Forgets the connections that have ended. If the set is still full, returns the index of the
    /// one to close.
    fn next_to_close(&mut self) -> Option<usize> {
        while self.tasks.try_join_next().is_some() {}
        self.oldest_first.retain(|open| !open.task.is_finished());
        if self.oldest_first.len() < self.max_connections {
            return None;
        }

        let mut counts = HashMap::<IpAddr, usize>::new();
        for open in &self.oldest_first {
            *counts.entry(open.peer).or_default() += 1;
        }
        let most = counts.values().max()?;
        self.oldest_first
            .iter()
            .position(|open| counts[&open.peer] == *most)
    }

    /// Waits up to `grace_period` for the connections to end, and then closes those that remain.
    pub async fn close(mut self, grace_period: Duration) {
        let all_ended = async { while self.tasks.join_next().await.is_some() {} };
        if timeout(grace_period, all_ended).await.is_err() {
            tracing::debug!(
                count = self.tasks.len(),
                "closing connections that are still open"
            );
        }
        self.tasks.shutdown().await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn a_flood_from_one_address_closes_only_its_own_connections() {
        let mut connections = ConnectionSet::new(4);
        let mut open = async |last_byte| {
            let (sender, receiver) = oneshot::channel::<()>();
            let serve = async { drop(receiver.await) };
            connections.serve([10, 0, 0, last_byte].into(), serve).await;
            sender
        };

        let honest = open(1).await;
        let mut flood = Vec::new();
        for _ in 0..8 {
            flood.push(open(2).await);
        }
        tokio::task::yield_now().await;

        assert!(!honest.is_closed());
        let is_closed: Vec<bool> = flood.iter().map(oneshot::Sender::is_closed).collect();
        assert_eq!(
            is_closed,
            [true, true, true, true, true, false, false, false]
        );
    }
}
