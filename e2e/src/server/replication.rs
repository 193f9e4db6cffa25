//! A Redis primary and its replica, which can swap roles.

use std::{thread::sleep, time::Duration};

use pawl_fixtures::wait::wait_until;

use super::redis::RedisServer;

/// Two servers, one of which replicates the other.
///
/// This type does not promote the replica itself. It relies on Sentinels, or on the other nodes of
/// a Redis Cluster, to replace an unresponsive primary.
#[derive(Clone, Copy)]
pub struct ReplicationPair<'a>(pub [&'a RedisServer; 2]);

impl<'a> ReplicationPair<'a> {
    /// Returns the current primary, waiting for one if necessary.
    ///
    /// # Panics
    /// If neither server becomes the primary in time.
    pub fn primary(self) -> &'a RedisServer {
        let mut found = None;
        wait_until("a server is the primary", || {
            found = self.0.into_iter().find(|server| is_primary(server));
            found.is_some()
        });
        found.unwrap_or(self.0[0])
    }

    /// Waits until one server is the primary and the other has all its writes. Returns the primary
    /// and the replica, in that order.
    ///
    /// # Panics
    /// If that takes too long.
    pub fn wait_until_synced(self) -> (&'a RedisServer, &'a RedisServer) {
        let [a, b] = self.0;
        let mut found = None;
        wait_until("the replica has caught up", || {
            found = [(a, b), (b, a)]
                .into_iter()
                .find(|(primary, replica)| is_caught_up(primary, replica));
            found.is_some()
        });
        found.unwrap_or((a, b))
    }

    /// Kills the primary, and restarts it once it has been replaced.
    ///
    /// # Panics
    /// If the primary is not replaced.
    pub fn crash_primary(self) {
        let (primary, replica) = self.wait_until_synced();

        primary.kill();
        wait_until_primary(replica);

        primary.restart();
        self.wait_until_synced();
    }

    /// Pauses the primary for at least `duration`, and until it has been replaced. When it resumes,
    /// it still considers itself the primary.
    ///
    /// # Panics
    /// If the primary is not replaced.
    pub fn pause_primary(self, duration: Duration) {
        let (primary, replica) = self.wait_until_synced();

        primary.pause();
        sleep(duration);
        wait_until_primary(replica);

        primary.resume();
        self.wait_until_synced();
    }

    /// Fails over to a replica that was paused for `duration`, so that it misses the primary's
    /// writes from that period.
    ///
    /// # Panics
    /// If the primary is not replaced.
    pub fn fail_over_losing_writes(self, duration: Duration) {
        let (primary, replica) = self.wait_until_synced();

        replica.pause();
        sleep(duration);

        primary.kill();
        replica.resume();
        wait_until_primary(replica);

        primary.restart();
        self.wait_until_synced();
    }

    /// Like [`Self::fail_over_losing_writes`] in a Cluster, but the replica takes over at once.
    ///
    /// # Panics
    /// If the primary is not replaced.
    pub fn take_over_losing_writes(self, duration: Duration) {
        let (primary, replica) = self.wait_until_synced();

        // The Cluster would mark a paused replica as failed. The restart restores the permissions.
        primary.run::<()>(&["ACL", "SETUSER", "default", "-psync", "-sync"]);
        primary.run::<i64>(&["CLIENT", "KILL", "TYPE", "replica"]);
        sleep(duration);

        primary.kill();
        replica.run::<()>(&["CLUSTER", "FAILOVER", "TAKEOVER"]);

        primary.restart();
        self.wait_until_synced();
    }

    /// Kills both servers and restarts them with their data.
    ///
    /// # Panics
    /// If a server fails to start.
    pub fn restart(self) {
        self.0.into_iter().for_each(RedisServer::kill);
        self.0.into_iter().for_each(RedisServer::restart);
    }
}

fn replication_info(server: &RedisServer) -> String {
    server.try_run(&["INFO", "replication"]).unwrap_or_default()
}

fn is_primary(server: &RedisServer) -> bool {
    replication_info(server).contains("role:master")
}

/// Waits until a replica has been promoted.
pub(super) fn wait_until_primary(replica: &RedisServer) {
    wait_until("the replica is the primary", || is_primary(replica));
}

/// Returns whether `replica` has all the writes that `primary` had when this call began.
fn is_caught_up(primary: &RedisServer, replica: &RedisServer) -> bool {
    let primary_info = replication_info(primary);
    let replica_info = replication_info(replica);
    let offset = |info: &str, name: &str| -> Option<u64> {
        let line = info.lines().find_map(|line| line.strip_prefix(name));
        line?.trim().parse().ok()
    };

    primary_info.contains("role:master")
        && primary_info.contains("state=online")
        && replica_info.contains("master_link_status:up")
        && offset(&replica_info, "slave_repl_offset:")
            >= offset(&primary_info, "master_repl_offset:")
}
