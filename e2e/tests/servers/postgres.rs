//! Tests of the `postgres` backend on real servers.

mod alone {
    mod costs;
    mod frozen_primary;
    mod waiters;
}
mod backups;
mod cluster;
mod conformance;
mod failovers;
mod fixture;
mod former_primary;
mod heartbeats;
mod hints;
mod holds;
mod limits;
mod listening;
mod locked_tables;
mod lossless;
mod maintenance;
mod manual_install;
mod marks;
mod nemesis;
mod pause_start;
mod polls;
mod publications;
mod purge;
mod race;
mod recordings;
mod recovery;
mod renewal_connection;
mod repeated_acquires;
mod replaced_holds;
mod restores;
mod revisions;
mod roles;
mod sessions;
mod setup;
mod sidecars;
mod silent_connections;
mod slow_commits;
mod slow_server;
mod snapshots;
mod split_pool;
mod standby_waits;
mod tls;
mod tokens;
