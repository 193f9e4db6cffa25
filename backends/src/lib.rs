//! The backends: how a sidecar talks to each lock server.
//!
//! Each backend implements [`pawl_lock::Backend`] and has a plain configuration struct. [`redis`],
//! [`redlock`] and [`postgres`] run the lock logic on the server, in Lua and SQL. [`etcd`],
//! [`zookeeper`], [`kubernetes`], [`bucket`] and [`memory`] only store records: they implement
//! [`Store`] and share the compare-and-swap algorithm in `cas`.
//!
//! `docs/guarantees.md` states what each backend guarantees. One conformance suite
//! (`pawl_e2e::conformance`) tests all of them against the same contract.
//!
//! # Must not depend on
//! The sidecar, its HTTP API or the type `LockPolicy`.

pub use cas::{
    RECORD_FULL,
    store::{
        ConditionalWrite, RecordName, Store, StoredRecord, WriteResult, bucket, etcd, kubernetes,
        memory, zookeeper,
    },
};
pub use connection::manager::{Login, ValueSource};
pub use participant::{Access, NOT_CHECKED, PAUSE_PENDING, Participant};
pub use scope::Scope;

mod batcher;
mod cas;
mod connection;
mod hint;
mod independent_servers;
mod participant;
pub mod postgres;
pub mod redis;
pub mod redlock;
mod scope;
mod sink;
mod sweep_failures;
