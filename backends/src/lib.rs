//! The backends: how a sidecar talks to each lock server.
//!
//! Each backend implements [`pawl_lock::Backend`] and has a plain configuration struct. [`redis`],
//! [`redlock`] and [`postgres`] decide at the server, in Lua and SQL. [`etcd`], [`zookeeper`],
//! [`kubernetes`], [`bucket`] and [`memory`] only store records: they implement [`Store`] and share
//! the compare-and-swap algorithm in `cas`.
//!
//! `docs/guarantees.md` states what each backend guarantees. One conformance suite
//! (`pawl_e2e::conformance`) tests all of them against the same contract.
//!
//! # Must not depend on
//! The sidecar, its HTTP API or the type `LockPolicy`. From `pawl-crds` it takes only the reasons
//! that findings report.

pub use cas::{
    RECORD_FULL,
    store::{Store, bucket, etcd, kubernetes, memory, zookeeper},
};
pub use connection::link::{Login, Source};
pub use scope::Scope;

/// Implements the calls of [`pawl_lock::Backend`] by the type's own async methods of the same names.
macro_rules! forward_calls {
    () => {
        fn acquire<'a>(
            &'a self,
            request: &'a pawl_lock::backend::Attempt,
        ) -> pawl_lock::backend::BackendFuture<'a, pawl_lock::backend::Acquired> {
            Box::pin(self.acquire(request))
        }

        fn renew<'a>(
            &'a self,
            request: &'a pawl_lock::backend::RenewRequest,
        ) -> pawl_lock::backend::BackendFuture<'a, pawl_lock::backend::Renewed> {
            Box::pin(self.renew(request))
        }

        fn release<'a>(
            &'a self,
            request: &'a pawl_lock::backend::ReleaseRequest,
        ) -> pawl_lock::backend::BackendFuture<'a, pawl_lock::backend::Released> {
            Box::pin(self.release(request))
        }

        fn abandon<'a>(
            &'a self,
            request: &'a pawl_lock::backend::AbandonRequest,
        ) -> pawl_lock::backend::BackendFuture<'a, pawl_lock::backend::Abandoned> {
            Box::pin(self.abandon(request))
        }

        fn inspect<'a>(
            &'a self,
            key: &'a pawl_lock::Key,
        ) -> pawl_lock::backend::BackendFuture<'a, pawl_lock::backend::Inspection> {
            Box::pin(self.inspect(key))
        }

        fn fence<'a>(
            &'a self,
            key: &'a pawl_lock::Key,
            token: pawl_lock::FencingToken,
        ) -> pawl_lock::backend::BackendFuture<'a, pawl_lock::backend::FenceVerdict> {
            Box::pin(self.fence(key, token))
        }

        fn mark<'a>(
            &'a self,
            key: &'a pawl_lock::Key,
            new: Option<pawl_lock::backend::NewMark>,
        ) -> pawl_lock::backend::BackendFuture<'a, Option<pawl_lock::backend::Mark>> {
            Box::pin(self.mark(key, new))
        }

        fn check(&self) -> pawl_lock::backend::BackendFuture<'_, Vec<pawl_lock::backend::Finding>> {
            Box::pin(self.check())
        }
    };
}

mod cas;
mod connection;
mod hint;
mod joint;
pub mod postgres;
pub mod redis;
pub mod redlock;
mod scope;
mod sink;
