//! Asks another sidecar to break one of its leases, through the backend (see
//! [`pawl_lock::breaks`]). [`super::respond`] has the other side.

use std::{cmp::Reverse, rc::Rc, sync::Arc, time::Duration};

use futures::{StreamExt as _, stream};
use pawl_lock::{
    FencingToken, HoldId, Instant, Key,
    breaks::{
        BreakMessage, BreakNote, BreakWrite, BreakableHold, BrokenLease, ReportedLease,
        is_older_than,
    },
    lease::LockMode,
};

use crate::engine::{
    Engine, EngineError, Policy, backend::PolicyBackend, calls::window::CallClass,
};

/// The first interval between two reads of the note. A sidecar that gets a hint responds at once.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The interval doubles up to this. `pawl break` relies on it to tell the age of a lease.
pub(crate) const MAX_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How much longer than the hold's ttl the response may take.
const RESPONSE_MARGIN: Duration = Duration::from_secs(1);
/// How many sidecars are asked at a time for a shared lease whose hold is not known.
const MAX_ASKED_HOLDS: usize = 8;
/// How many leases of those sidecars an error lists.
const MAX_LISTED_LEASES: usize = 64;

/// A caller's request to break a lease.
#[derive(Clone, Copy)]
struct BreakRequest<'a> {
    policy: &'a Policy,
    key: &'a Key,
    token: FencingToken,
    reason: &'a str,
    received_at: Instant,
}

impl Engine {
    /// Makes the sidecar that holds `key` break the lease with `token`, as [`Self::break_lease`]
    /// does, and waits for its response. That takes up to the hold's ttl, or two if the backend
    /// has another token, and longer if other callers have their turns first. If the future is
    /// dropped, the lease may still be broken.
    ///
    /// If that sidecar is dead, this waits until the backend has removed its hold.
    ///
    /// # Errors
    /// Returns [`EngineError::NoLease`] or [`EngineError::OtherLease`] if there is no such lease
    /// that is certainly older than the call, [`EngineError::EndedBeforeBreak`] if its hold ends
    /// first, and [`EngineError::BreakUnanswered`] if its sidecar does not respond. Otherwise it
    /// fails as [`Self::inspect`] does, or with [`EngineError::Draining`].
    pub async fn request_break(
        &self,
        policy: &Policy,
        key: &Key,
        token: FencingToken,
        reason: &str,
    ) -> Result<BrokenLease, EngineError> {
        let backend = self.state().serving_backend(policy)?;
        backend.settings().check_key_or_base_allowed(key)?;
        let request = BreakRequest {
            policy,
            key,
            token,
            reason,
            received_at: self.clock().now(),
        };

        let holds = self
            .query(&backend.client, CallClass::New)
            .read_breaks(key)
            .await?;
        let own_holds: Vec<HoldId> = backend
            .slots_of(key)
            .filter_map(|slot| self.state().slots.get(slot)?.slot.hold_id())
            .collect();
        let remote_holds: Vec<&BreakableHold> = holds
            .iter()
            .filter(|hold| hold.id.is_some_and(|id| !own_holds.contains(&id)))
            .collect();

        if remote_holds.is_empty() {
            self.remove_lost_holds(request, &holds).await?;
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
        let may_have_granted = |hold: &&&BreakableHold| {
            hold.mode == LockMode::Shared && request.token < hold.token.first()
        };
        let is_each_asked = holds.iter().all(|hold| may_have_granted(&hold));
        let mut responses = stream::iter(holds.iter().filter(may_have_granted))
            .map(|hold| self.ask_holder(request, hold))
            .buffer_unordered(MAX_ASKED_HOLDS);

        let mut other_leases = Vec::new();
        let mut other_omitted: usize = 0;
        let mut absence = None;
        let mut failure = None;
        while let Some(response) = responses.next().await {
            match response {
                Ok(broken) => return Ok(broken),
                Err(EngineError::OtherLease {
                    leases, omitted, ..
                }) => {
                    other_leases.extend(leases);
                    let cut = truncate_leases(&mut other_leases, request.token, MAX_LISTED_LEASES);
                    other_omitted = other_omitted.saturating_add(omitted).saturating_add(cut);
                }
                Err(
                    error @ (EngineError::NoLease { .. } | EngineError::EndedBeforeBreak { .. }),
                ) => {
                    absence = Some(error);
                }
                Err(error) => failure = Some(error),
            }
        }

        let absence = absence.filter(|_| is_each_asked && other_leases.is_empty());
        Err(failure
            .or(absence)
            .unwrap_or_else(|| EngineError::OtherLease {
                key: request.key.clone(),
                token: request.token,
                leases: other_leases,
                omitted: other_omitted,
            }))
    }

    /// Asks one hold's sidecar to break the lease. That sidecar cannot tell when the request was
    /// stored, so it may only list the lease. If its age shows that it is older than the caller's
    /// request, a second one breaks it.
    async fn ask_holder(
        &self,
        request: BreakRequest<'_>,
        hold: &BreakableHold,
    ) -> Result<BrokenLease, EngineError> {
        let responded = self.wait_for_response(request, hold).await?;
        let result = to_result(request, &responded);

        let waited = self.clock().now().saturating_since(request.received_at);
        let is_meant = |lease: &ReportedLease| {
            lease.token == request.token && is_older_than(lease.held_for, waited)
        };
        match &result {
            Err(EngineError::OtherLease { leases, .. })
                if responded.id.is_some() && leases.iter().any(is_meant) =>
            {
                to_result(request, &self.wait_for_response(request, &responded).await?)
            }
            _ => result,
        }
    }

    /// Stores the request for one hold, and polls until it has a response or the hold has ended.
    /// Returns the hold with that response.
    async fn wait_for_response(
        &self,
        request: BreakRequest<'_>,
        hold: &BreakableHold,
    ) -> Result<BreakableHold, EngineError> {
        let clock = self.clock();
        // A response that is already stored describes an earlier time.
        let revision_of = |hold: &BreakableHold| hold.note.as_ref().map_or(0, |it| it.revision);
        let stale_revision = revision_of(hold);

        let mut current = Ok(hold.clone());
        // Callers take turns at the hold's note, so each new one restarts the timeout.
        let (mut revision, mut progress_at) = (stale_revision, clock.now());
        // The backend does not report the ttl, but a renewal makes the hold last that long.
        let mut ttl = hold.expires_in;
        let mut expires_at = clock.now();
        let mut interval = MIN_POLL_INTERVAL;
        loop {
            let backend = self.state().serving_backend(request.policy)?;
            let has_new_note = current.as_ref().is_ok_and(|it| revision_of(it) > revision);
            if let Ok(hold) = &current {
                ttl = ttl.max(hold.expires_in);
                expires_at = clock.now().saturating_add(hold.expires_in);
                if has_new_note {
                    (revision, progress_at) = (revision_of(hold), clock.now());
                }
            }

            let stored = match &current {
                // Another caller's response stays for one more poll, so that it can be read.
                Ok(_) if has_new_note => Ok(()),
                Ok(hold) => self.store_request(&backend, request, hold).await,
                Err(error) => Err(EngineError::clone(error)),
            };
            if clock.now().saturating_since(progress_at) > ttl + RESPONSE_MARGIN {
                return Err(timeout_error(request.key, stored.err()));
            }

            clock.sleep(interval).await;
            interval = MAX_POLL_INTERVAL.min(interval * 2);

            let query = self.query(&backend.client, CallClass::Admitted);
            let holds = match query.read_breaks(request.key).await {
                Ok(holds) => holds,
                Err(error) => {
                    current = Err(error);
                    continue;
                }
            };
            if let Some(found) = find_response(request, hold, stale_revision, &holds) {
                return Ok(found.clone());
            }

            let Some(found) = holds.iter().find(|other| other.id == hold.id) else {
                let has_expired = current.is_ok() && expires_at <= clock.now();
                self.remove_lost_holds(request, &holds).await?;
                let key = request.key.clone();
                return Err(EngineError::EndedBeforeBreak { key, has_expired });
            };
            current = Ok(found.clone());
        }
    }

    /// Waits for the lock delay of those `holds` that are lost, and has the backend remove them.
    async fn remove_lost_holds(
        &self,
        request: BreakRequest<'_>,
        holds: &[BreakableHold],
    ) -> Result<(), EngineError> {
        let lost = holds.iter().filter(|hold| hold.is_lost);
        let Some(lock_delay) = lost.map(|hold| hold.expires_in).max() else {
            return Ok(());
        };

        // The sidecar may drain meanwhile, or the policy may change.
        let clock = self.clock();
        let reopens_at = clock.now().saturating_add(lock_delay);
        loop {
            let backend = self.state().serving_backend(request.policy)?;
            let remaining = reopens_at.saturating_since(clock.now());
            if remaining.is_zero() {
                let query = self.query(&backend.client, CallClass::Admitted);
                return query.read_breaks(request.key).await.map(drop);
            }
            clock.sleep(remaining.min(MAX_POLL_INTERVAL)).await;
        }
    }

    /// Writes the request, unless the hold has one that awaits its response. That may be another
    /// caller's, in which case a later poll writes this one.
    async fn store_request(
        &self,
        backend: &Rc<PolicyBackend>,
        request: BreakRequest<'_>,
        hold: &BreakableHold,
    ) -> Result<(), EngineError> {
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
        self.query(&backend.client, CallClass::Admitted)
            .write_break(&write)
            .await
    }
}

/// Returns the error for a request without a response. `last_error` is that of the last call.
fn timeout_error(key: &Key, last_error: Option<EngineError>) -> EngineError {
    match last_error {
        Some(EngineError::Backend { error, retry_after }) => {
            let error = Arc::unwrap_or_clone(error).with_note("the lease may still be broken");
            EngineError::Backend {
                error: error.into(),
                retry_after,
            }
        }
        _ => EngineError::BreakUnanswered { key: key.clone() },
    }
}

/// Returns whether the token is in the hold's current range, or its sidecar has listed it.
fn has_granted(hold: &BreakableHold, token: FencingToken) -> bool {
    hold.token.contains(token) || hold.note.as_ref().is_some_and(|note| note.lists(token))
}

/// Keeps `max` leases: any with this token, and then the oldest. Returns how many it has removed.
pub(crate) fn truncate_leases(
    leases: &mut Vec<ReportedLease>,
    token: FencingToken,
    max: usize,
) -> usize {
    let removed = leases.len().saturating_sub(max);
    leases.sort_by_key(|lease| (lease.token != token, Reverse(lease.held_for)));
    leases.truncate(max);
    removed
}

/// Returns the one of `holds` that has the response to a request to `asked`.
fn find_response<'a>(
    request: BreakRequest<'_>,
    asked: &BreakableHold,
    stale_revision: u32,
    holds: &'a [BreakableHold],
) -> Option<&'a BreakableHold> {
    // A hold that has been released keeps only its token and its note.
    let is_asked = |hold: &&BreakableHold| match hold.id {
        Some(_) => hold.id == asked.id,
        None => hold.token == asked.token,
    };
    let hold = holds.iter().find(is_asked)?;
    let note = hold.note.as_ref()?;
    let is_response =
        !note.is_request() && note.token == request.token && note.revision > stale_revision;
    is_response.then_some(hold)
}

/// Converts the response that a hold has into the caller's result.
fn to_result(request: BreakRequest<'_>, hold: &BreakableHold) -> Result<BrokenLease, EngineError> {
    let key = request.key.clone();
    match hold.note.as_ref().map(|note| &note.message) {
        Some(BreakMessage::Broken(broken)) => Ok(broken.clone()),
        Some(BreakMessage::NotFound { leases, omitted }) if !leases.is_empty() => {
            Err(EngineError::OtherLease {
                key,
                token: request.token,
                leases: leases.clone(),
                omitted: *omitted,
            })
        }
        _ => Err(EngineError::NoLease { key }),
    }
}
