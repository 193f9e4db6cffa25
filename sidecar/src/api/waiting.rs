//! An acquire that was begun and is not answered.

use futures::future::FutureExt;
use pawl_kit::telemetry::RequestTrace;

use super::{
    Api,
    error::ApiError,
    reply::{Caller, Reply, TracedReply},
};
use crate::{
    engine::{EngineError, LeaseInfo, WaiterHandle},
    frontend::Ended,
};

/// An acquire that was begun and is not answered. Dropped, it gives up its place.
pub(super) struct Waiting {
    pub(super) pending: WaiterHandle,
    /// The end of the process that the lease is to be bound to.
    pub(super) process: Option<Ended>,
    pub(super) caller: Caller,
    pub(super) trace: RequestTrace,
}

impl Waiting {
    /// The reply, if the engine has the answer already.
    pub(super) fn try_now(&mut self, api: &Api) -> Option<TracedReply> {
        let granted = (&mut self.pending).now_or_never()?;
        Some(self.answered(api, granted))
    }

    /// Waits for the answer.
    pub(super) async fn wait(&mut self, api: &Api) -> TracedReply {
        let granted = (&mut self.pending).await;
        self.answered(api, granted)
    }

    fn answered(&mut self, api: &Api, granted: Result<LeaseInfo, EngineError>) -> TracedReply {
        let verdict = granted.map_err(ApiError::from).map(|granted| {
            let delivery = api.frontend.deliver(&granted, self.process.take());
            Reply::granted(api, &granted, delivery, self.caller)
        });
        TracedReply::new(verdict, self.trace.clone())
    }
}
