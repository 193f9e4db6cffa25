//! Batches the renewals from one iteration of the event loop into a single command.

use std::{sync::Arc, time::Duration};

use pawl_lock::{
    BackendError,
    backend::{RenewRequest, RenewResponse},
};

use super::{
    ReplicaConfirmation,
    calls::{NO_PROPOSED_TOKEN, ScriptClient},
    connection::{RedisConnection, RedisConnectionManager},
    recovery::RecoveryPause,
    reply, unconfirmed_error,
};
use crate::batcher::{self, Batcher};

/// The maximum number of holds in one command. A full batch blocks the server for about a
/// millisecond.
const MAX_BATCH_SIZE: usize = 128;

/// Renews holds on one server, in batches.
pub(super) struct RenewalBatcher {
    /// A response of `None` means that the hold must be renewed on its own.
    batcher: Batcher<RenewRequest, Result<Option<RenewResponse>, BackendError>>,
    sender: Arc<RenewalSender>,
}

/// Sends renewals to the server, and waits for the replicas to confirm them.
struct RenewalSender {
    manager: RedisConnectionManager,
    scripts: Arc<ScriptClient>,
    recovery: Arc<RecoveryPause>,
    confirmation: ReplicaConfirmation,
}

impl RenewalBatcher {
    /// Creates a batcher. In a cluster, the keys of a command must share a hash slot, so each hold
    /// gets its own command.
    pub(super) fn new(
        manager: RedisConnectionManager,
        scripts: Arc<ScriptClient>,
        recovery: Arc<RecoveryPause>,
        confirmation: ReplicaConfirmation,
        is_clustered: bool,
    ) -> Self {
        Self {
            batcher: Batcher::new(if is_clustered { 1 } else { MAX_BATCH_SIZE }),
            sender: Arc::new(RenewalSender {
                manager,
                scripts,
                recovery,
                confirmation,
            }),
        }
    }

    pub(super) async fn renew(
        &self,
        request: &RenewRequest,
    ) -> Result<RenewResponse, BackendError> {
        let sender = Arc::clone(&self.sender);
        let renewed = self
            .batcher
            .submit(request.clone(), move |requests| async move {
                sender.renew_batch(&requests).await
            });

        match renewed.await {
            Some(Ok(Some(renewed))) => Ok(renewed),
            Some(Err(error)) => Err(error),
            // A batch does not report why one renewal failed. Retry it alone to get the error.
            Some(Ok(None)) | None => self.sender.renew_one(request).await,
        }
    }
}

impl RenewalSender {
    async fn renew_batch(
        &self,
        requests: &[RenewRequest],
    ) -> Vec<Result<Option<RenewResponse>, BackendError>> {
        match self.send(requests).await {
            Ok(responses) => responses.into_iter().map(Ok).collect(),
            Err(error) => batcher::repeat_error(error, requests.len()),
        }
    }

    async fn renew_one(&self, request: &RenewRequest) -> Result<RenewResponse, BackendError> {
        let mut responses = self.send(std::slice::from_ref(request)).await?;
        responses
            .pop()
            .flatten()
            .ok_or_else(reply::unexpected_reply)
    }

    async fn send(
        &self,
        requests: &[RenewRequest],
    ) -> Result<Vec<Option<RenewResponse>>, BackendError> {
        let call = self
            .manager
            .call(|connection| async move { self.renew_and_confirm(&connection, requests).await });
        Ok(call.await?.response)
    }

    async fn renew_and_confirm(
        &self,
        connection: &Arc<RedisConnection>,
        requests: &[RenewRequest],
    ) -> Result<Vec<Option<RenewResponse>>, BackendError> {
        let ttls = || requests.iter().map(|request| request.ttl.as_duration());
        let longest_ttl = ttls().max().unwrap_or(Duration::ZERO);

        // A check that fails must not cost a hold.
        drop(self.recovery.prepare(connection, longest_ttl).await);
        let renewed = self
            .scripts
            .renew_batch(connection, requests, NO_PROPOSED_TOKEN)
            .await?;

        // After a flush, a new sidecar may have created a record with too short a pause, or none.
        if renewed.contains(&Some(RenewResponse::NotOwner)) {
            drop(Box::pin(self.recovery.check(connection, longest_ttl)).await);
        }

        let is_extended = |renewed: &Option<RenewResponse>| {
            matches!(renewed, Some(RenewResponse::Extended { .. }))
        };
        if renewed.iter().any(is_extended) {
            self.recovery.record_hold(connection, longest_ttl);

            let shortest_ttl = ttls().min().unwrap_or(Duration::ZERO);
            if !self
                .confirmation
                .wait_for_replicas(connection, shortest_ttl)
                .await?
            {
                return Err(unconfirmed_error());
            }
        }

        Ok(renewed)
    }
}
