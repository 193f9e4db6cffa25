//! Asks another sidecar to break one of its leases, through the backend (see
//! [`pawl_lock::breaks`]). `driver/break_responder.rs` has the other side.

use std::{rc::Rc, sync::Arc, time::Duration};

use futures::{StreamExt as _, stream::FuturesUnordered};
use pawl_lock::{
    Backend, BackendError, FencingToken, HoldId, Key,
    breaks::{BreakMessage, BreakNote, BreakWrite, BreakableHold, BrokenLease},
    lease::LockMode,
};

use crate::{
    engine::{
        Engine, EngineError, Policy,
        state::{call_window::CallClass, policy_backend::PolicyBackend},
    },
    metrics::BackendOperation,
};

/// The first interval between two reads of the note. A sidecar that gets a hint responds at once.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The interval doubles up to this. `pawl break` relies on it to tell the age of a lease.
pub(crate) const MAX_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How much longer than the hold's ttl the response may take.
const RESPONSE_MARGIN: Duration = Duration::from_secs(1);
/// How many sidecars are asked for a shared lease whose hold is not known.
const MAX_ASKED_HOLDS: usize = 8;

/// A caller's request to break a lease.
#[derive(Clone, Copy)]
struct BreakRequest<'a> {
    policy: &'a Policy,
    key: &'a Key,
    token: FencingToken,
    reason: &'a str,
}

impl Engine {
    /// Makes the sidecar that holds `key` break the lease with `token`, as [`Self::break_lease`]
    /// does, and waits for its response. That takes up to the hold's ttl. If the future is dropped,
    /// the lease may still be broken.
    ///
    /// # Errors
    /// Returns [`EngineError::NoLease`] or [`EngineError::OtherLease`] if there is no such lease,
    /// [`EngineError::EndedBeforeBreak`] if its hold ends first, and
    /// [`EngineError::BreakUnanswered`] if its sidecar does not respond. Otherwise it fails as
    /// [`Self::inspect`] does, or with [`EngineError::Draining`].
    pub async fn request_break(
        &self,
        policy: &Policy,
        key: &Key,
        token: FencingToken,
        reason: &str,
    ) -> Result<BrokenLease, EngineError> {
        let backend = self.state().serving_backend(policy)?;
        backend.settings().check_key_or_base_allowed(key)?;
        backend.check_load(self.clock().now())?;
        let request = BreakRequest {
            policy,
            key,
            token,
            reason,
        };

        let holds = self.read_breaks(&backend, CallClass::New, key).await;
        let holds = holds.map_err(|error| backend.wrap_error(self.clock().now(), error.into()))?;
        let own_holds: Vec<HoldId> = backend
            .slots_of(key)
            .filter_map(|slot| self.state().slots.get(slot)?.slot.hold_id())
            .collect();
        let remote_holds: Vec<&BreakableHold> = holds
            .iter()
            .filter(|hold| hold.id.is_some_and(|id| !own_holds.contains(&id)))
            .collect();

        if remote_holds.is_empty() {
            return Err(EngineError::NoLease { key: key.clone() });
        }
        match remote_holds.iter().find(|hold| has_granted(hold, token)) {
            Some(hold) => self.ask_holder(request, hold).await,
            None => self.ask_shared_holders(request, &remote_holds).await,
        }
    }

    /// Asks the shared holds that may have granted the token before they got their current one.
    async fn ask_shared_holders(
        &self,
        request: BreakRequest<'_>,
        holds: &[&BreakableHold],
    ) -> Result<BrokenLease, EngineError> {
        let mut responses: FuturesUnordered<_> = holds
            .iter()
            .filter(|hold| hold.mode == LockMode::Shared && request.token < hold.token.first())
            .take(MAX_ASKED_HOLDS)
            .map(|hold| self.ask_holder(request, hold))
            .collect();

        let mut other_leases = Vec::new();
        let mut failure = None;
        while let Some(response) = responses.next().await {
            match response {
                Ok(broken) => return Ok(broken),
                Err(EngineError::OtherLease { leases, .. }) => other_leases.extend(leases),
                Err(EngineError::NoLease { .. } | EngineError::EndedBeforeBreak { .. }) => {}
                Err(error) => failure = Some(error),
            }
        }

        Err(failure.unwrap_or_else(|| EngineError::OtherLease {
            key: request.key.clone(),
            token: request.token,
            leases: other_leases,
        }))
    }

    /// Stores the request for one hold, and polls until it has a response or the hold has ended.
    async fn ask_holder(
        &self,
        request: BreakRequest<'_>,
        hold: &BreakableHold,
    ) -> Result<BrokenLease, EngineError> {
        let clock = self.clock();
        let started_at = clock.now();
        // A response that is already stored describes an earlier time.
        let stale_revision = hold.note.as_ref().map_or(0, |note| note.revision);

        let mut current = Ok(hold.clone());
        // The backend does not report the ttl, but a renewal makes the hold last that long.
        let mut ttl = hold.expires_in;
        let mut interval = MIN_POLL_INTERVAL;
        loop {
            let backend = self.state().serving_backend(request.policy)?;
            let mut expires_at = None;
            if let Ok(hold) = &current {
                ttl = ttl.max(hold.expires_in);
                expires_at = Some(clock.now().saturating_add(hold.expires_in));
            }

            let stored = match &current {
                Ok(hold) => self.store_request(&backend, request, hold).await,
                Err(error) => Err(BackendError::clone(error)),
            };
            if clock.now().saturating_since(started_at) > ttl + RESPONSE_MARGIN {
                return Err(match stored {
                    Ok(()) => EngineError::BreakUnanswered {
                        key: request.key.clone(),
                    },
                    Err(error) => backend.wrap_error(clock.now(), error.into()),
                });
            }

            clock.sleep(interval).await;
            interval = MAX_POLL_INTERVAL.min(interval * 2);

            let holds = self.read_breaks(&backend, CallClass::Admitted, request.key);
            current = match holds.await {
                Ok(holds) => {
                    if let Some(result) = find_response(request, hold, stale_revision, &holds) {
                        return result;
                    }
                    let found = holds.into_iter().find(|other| other.id == hold.id);
                    Ok(found.ok_or_else(|| EngineError::EndedBeforeBreak {
                        key: request.key.clone(),
                        has_expired: expires_at.is_some_and(|at| at <= clock.now()),
                    })?)
                }
                Err(error) => Err(error),
            };
        }
    }

    /// Writes the request, unless the hold has one that awaits its response. That may be another
    /// caller's, in which case a later poll writes this one.
    async fn store_request(
        &self,
        backend: &Rc<PolicyBackend>,
        request: BreakRequest<'_>,
        hold: &BreakableHold,
    ) -> Result<(), BackendError> {
        let previous = hold.note.as_ref();
        let Some(id) = hold
            .id
            .filter(|_| !previous.is_some_and(BreakNote::is_request))
        else {
            return Ok(());
        };

        let write = BreakWrite {
            key: request.key.clone(),
            hold: id,
            note: BreakNote::request(previous, request.token, request.reason),
        };
        self.write_break(backend, CallClass::Admitted, &write).await
    }

    /// Calls [`pawl_lock::Backend::read_breaks`] as a query.
    pub(crate) async fn read_breaks(
        &self,
        backend: &Rc<PolicyBackend>,
        class: CallClass,
        key: &Key,
    ) -> Result<Vec<BreakableHold>, BackendError> {
        let queried = key.clone();
        let call = async move |client: Arc<dyn Backend>| client.read_breaks(&queried).await;
        self.query(
            backend,
            class,
            key,
            BackendOperation::Break,
            call,
            |_| "read",
        )
        .await
    }

    /// Calls [`pawl_lock::Backend::write_break`] as a query.
    pub(crate) async fn write_break(
        &self,
        backend: &Rc<PolicyBackend>,
        class: CallClass,
        write: &BreakWrite,
    ) -> Result<(), BackendError> {
        let written = write.clone();
        let call = async move |client: Arc<dyn Backend>| client.write_break(&written).await;
        self.query(
            backend,
            class,
            &write.key,
            BackendOperation::Break,
            call,
            |()| "written",
        )
        .await
    }
}

/// Returns whether the token is in the hold's current range, or its sidecar has listed it.
fn has_granted(hold: &BreakableHold, token: FencingToken) -> bool {
    match hold.note.as_ref().map(|note| &note.message) {
        Some(BreakMessage::NotFound { leases }) if leases.iter().any(|it| it.token == token) => {
            true
        }
        _ => hold.token.contains(token),
    }
}

/// Returns the result of a request to `asked`, if one of `holds` has its response.
fn find_response(
    request: BreakRequest<'_>,
    asked: &BreakableHold,
    stale_revision: u32,
    holds: &[BreakableHold],
) -> Option<Result<BrokenLease, EngineError>> {
    // A hold that has been released keeps only its token and its note.
    let is_asked = |hold: &&BreakableHold| match hold.id {
        Some(_) => hold.id == asked.id,
        None => hold.token == asked.token,
    };
    let note = holds.iter().find(is_asked)?.note.as_ref()?;
    if note.token != request.token || note.revision <= stale_revision {
        return None;
    }

    let key = request.key.clone();
    match &note.message {
        BreakMessage::Request { .. } => None,
        BreakMessage::Broken(broken) => Some(Ok(broken.clone())),
        BreakMessage::NotFound { leases } if leases.is_empty() => {
            Some(Err(EngineError::NoLease { key }))
        }
        BreakMessage::NotFound { leases } => Some(Err(EngineError::OtherLease {
            key,
            token: request.token,
            leases: leases.clone(),
        })),
    }
}
