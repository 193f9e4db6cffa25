//! Cuts the primary and the first Sentinel off from the replica and the other Sentinels.
//!
//! These processes discover each other's addresses, so no proxy fits between them. Instead, each
//! side denies every command of the other, which Sentinels treat like silence. Clients are not
//! affected, and need proxies of their own.

use std::time::Duration;

use super::{PRIMARY_NAME, SentinelOptions, SentinelSet};
use crate::server::redis::{RedisOptions, RedisServer};

/// The user with which each Sentinel logs in at the servers. It is also the password.
const USERS: [&str; 3] = ["minority", "majority", "majority"];

impl SentinelSet {
    /// Starts a set that supports [`Self::cut_off_primary`].
    ///
    /// # Panics
    /// If the processes fail to start or to discover each other.
    pub fn start_for_partition(down_after: Duration) -> Self {
        let users = USERS[..2].iter();
        let users = users.map(|user| format!("user {user} on >{user} ~* &* +@all"));
        let set = Self::start_with(SentinelOptions {
            down_after,
            servers: RedisOptions {
                directives: users.collect(),
                ..RedisOptions::default()
            },
            ..SentinelOptions::default()
        });

        // A Sentinel reconnects when its login changes.
        for (index, user) in USERS.into_iter().enumerate() {
            for option in ["auth-user", "auth-pass"] {
                set.query::<()>(index, &["SENTINEL", "SET", PRIMARY_NAME, option, user])
                    .expect("a Sentinel accepts a login");
            }
        }
        set
    }

    /// Starts the partition. The other two Sentinels then promote the replica, while the first one
    /// goes on reporting the initial primary, which accepts writes.
    ///
    /// # Panics
    /// If a process does not respond.
    pub fn cut_off_primary(&self) {
        self.change_permissions('-');

        let kill = |server: &RedisServer, filter, value| {
            server.run::<i64>(&["CLIENT", "KILL", filter, value]);
        };
        kill(self.initial_primary(), "TYPE", "replica");
        kill(self.initial_primary(), "USER", "majority");
        kill(self.initial_replica(), "USER", "minority");
    }

    /// Ends the partition.
    ///
    /// # Panics
    /// If a process does not respond.
    pub fn end_partition(&self) {
        self.change_permissions('+');
    }

    /// Revokes (`-`) or grants (`+`) the commands that cross the partition.
    fn change_permissions(&self, sign: char) {
        let change = |server: &RedisServer, user, command| {
            server.run::<()>(&["ACL", "SETUSER", user, &format!("{sign}{command}")]);
        };
        change(self.initial_primary(), "default", "psync");
        change(self.initial_primary(), "default", "sync");
        change(self.initial_replica(), "minority", "@all");

        // These announce a new configuration, and request a vote.
        for command in ["publish", "sentinel|is-master-down-by-addr"] {
            let rule = format!("{sign}{command}");
            self.query::<()>(0, &["ACL", "SETUSER", "default", &rule])
                .expect("a Sentinel accepts a rule");
        }

        // This comes last, because a demotion closes all connections to the primary.
        change(self.initial_primary(), "majority", "@all");
    }
}
