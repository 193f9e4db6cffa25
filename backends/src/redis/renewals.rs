//! Batches the renewals from one iteration of the event loop into a single command.

use std::{sync::Arc, time::Duration};

use pawl_lock::{
    BackendError,
    backend::{RenewRequest, RenewResponse},
};

use super::{
    Confirmation,
    calls::Calls,
    connection::{Connection, Link},
    reply, unconfirmed,
};
use crate::{batcher, batcher::Batcher};

/// The maximum number of holds in one command. A full batch blocks the server for about a
/// millisecond.
const MAX_JOINED: usize = 128;

/// Renews holds on one server, in batches.
pub(super) struct Renewals {
    /// A response of `None` means that the hold must be renewed on its own.
    joint: Batcher<RenewRequest, Result<Option<RenewResponse>, BackendError>>,
    server: Arc<Server>,
}

/// Sends renewals to the server, and waits for the replicas to confirm them.
struct Server {
    link: Link,
    calls: Arc<Calls>,
    confirmation: Confirmation,
}

impl Renewals {
    /// Creates a batcher. In a cluster, the keys of a command must share a hash slot, so each hold
    /// gets its own command.
    pub(super) fn new(
        link: Link,
        calls: Arc<Calls>,
        confirmation: Confirmation,
        is_clustered: bool,
    ) -> Self {
        Self {
            joint: Batcher::new(if is_clustered { 1 } else { MAX_JOINED }),
            server: Arc::new(Server {
                link,
                calls,
                confirmation,
            }),
        }
    }

    pub(super) async fn renew(
        &self,
        request: &RenewRequest,
    ) -> Result<RenewResponse, BackendError> {
        let server = Arc::clone(&self.server);
        let renewed = self
            .joint
            .submit(request.clone(), move |requests| async move {
                server.renew_all(&requests).await
            });

        match renewed.await {
            Some(Ok(Some(renewed))) => Ok(renewed),
            Some(Err(error)) => Err(error),
            // A batch does not report why one renewal failed. Retry it alone to get the error.
            Some(Ok(None)) | None => self.server.renew(request).await,
        }
    }
}

impl Server {
    async fn renew_all(
        &self,
        requests: &[RenewRequest],
    ) -> Vec<Result<Option<RenewResponse>, BackendError>> {
        match self.ask(requests).await {
            Ok(answers) => answers.into_iter().map(Ok).collect(),
            Err(error) => batcher::for_each(error, requests.len()),
        }
    }

    async fn renew(&self, request: &RenewRequest) -> Result<RenewResponse, BackendError> {
        let mut answers = self.ask(std::slice::from_ref(request)).await?;
        answers.pop().flatten().ok_or_else(reply::not_understood)
    }

    async fn ask(
        &self,
        requests: &[RenewRequest],
    ) -> Result<Vec<Option<RenewResponse>>, BackendError> {
        let asked = self
            .link
            .call(|connection| async move { self.renew_over(&connection, requests).await });
        Ok(asked.await?.response)
    }

    async fn renew_over(
        &self,
        connection: &Arc<Connection>,
        requests: &[RenewRequest],
    ) -> Result<Vec<Option<RenewResponse>>, BackendError> {
        let renewed = self.calls.renew_all(connection, requests, None).await?;

        let is_extended = |renewed: &Option<RenewResponse>| {
            matches!(renewed, Some(RenewResponse::Extended { .. }))
        };
        if renewed.iter().any(is_extended) {
            let shortest = requests
                .iter()
                .map(|request| request.ttl.as_duration())
                .min();
            let shortest = shortest.unwrap_or(Duration::ZERO);
            if !self.confirmation.wait(connection, shortest).await? {
                return Err(unconfirmed());
            }
        }

        Ok(renewed)
    }
}
