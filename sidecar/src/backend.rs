//! The backends: how a sidecar talks to each lock service.
//!
//! One module a service, each an implementation of [`pawl_lock::Backend`] with a plain configuration structure of its
//! own; none knows a `LockPolicy`. What each guarantees and what not is in `docs/backends.md`, and one conformance
//! suite (`pawl_e2e::conformance`) holds them all to the same contract.

pub use link::{Login, Source};
pub(crate) use recorded::RECORD_FULL;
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

mod backoff;
pub mod bucket;
pub mod etcd;
mod hint;
mod joint;
pub mod kubernetes;
mod link;
pub mod memory;
mod patience;
mod pool;
pub mod postgres;
mod recorded;
pub mod redis;
pub mod redlock;
mod scope;
mod sink;
pub mod zookeeper;
