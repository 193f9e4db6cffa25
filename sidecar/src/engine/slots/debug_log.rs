//! Debug logs with which one key can be followed from its request to its release.
//!
//! The engine logs at the boundary of the slots: the events that go in, and the actions that come
//! out. [`calls`](crate::engine::calls) logs each backend call.
//!
//! Every line has the fields `policy` and `key`. The field `lease` numbers
//! the leases of one key. It is not the secret [`LeaseId`](crate::engine::LeaseId), which is never logged.

use pawl_lock::{
    Instant,
    backend::BusyReason,
    slot::{AcquireRefusal, LeaseChange, SlotAction, SlotEvent, WaiterId},
};
use tracing::Level;

use super::SlotEntry;
use crate::engine::{EngineError, backend::PolicyBackend, options::AcquireKeys};

/// Logs a debug event with the policy and key of a [`SlotEntry`].
macro_rules! slot_debug {
    ($entry:expr, $($fields:tt)+) => {
        tracing::debug!(policy = %$entry.backend.settings().name, key = $entry.key.as_str(), $($fields)+)
    };
}

/// Returns whether debug logs are enabled. Callers check this first, so that the default level
/// costs them one comparison.
#[inline]
pub(crate) fn is_enabled() -> bool {
    tracing::enabled!(Level::DEBUG)
}

/// Logs an acquire that was rejected before it reached a slot, once for each of its keys.
pub(crate) fn rejection(backend: &PolicyBackend, keys: &AcquireKeys, error: &EngineError) {
    for key in keys.as_slice() {
        let policy = &backend.settings().name;
        tracing::debug!(%policy, key = key.as_str(), %error, "acquire rejected");
    }
}

/// Logs an event that a slot is about to handle.
pub(crate) fn event(entry: &SlotEntry, now: Instant, event: &SlotEvent) {
    match event {
        SlotEvent::Acquire(request) => slot_debug!(
            entry,
            waiter = request.waiter.0,
            owner = request.owner.as_str(),
            mode = %request.mode,
            ttl = ?request.ttl.as_duration(),
            wait = ?request.wait_until.saturating_since(now),
            "acquire requested"
        ),
        SlotEvent::Cancel(waiter) => slot_debug!(entry, waiter = waiter.0, "acquire cancelled"),
        SlotEvent::Renew { lease, .. } => slot_debug!(entry, lease = lease.0, "renewal requested"),
        SlotEvent::Release(lease) => {
            slot_debug!(entry, lease = lease.0, "lease released");
        }
        SlotEvent::ReleaseWithDelay(lease) => {
            slot_debug!(entry, lease = lease.0, "lease released with its lock delay");
        }
        SlotEvent::ReleaseLost(lease) => slot_debug!(entry, lease = lease.0, "lost lease released"),
        SlotEvent::Orphaned { lease, .. } => {
            slot_debug!(entry, lease = lease.0, "owner has probably died");
        }
        SlotEvent::Wanted(waiter) => {
            slot_debug!(entry, mode = %waiter.mode, "another sidecar wants the key");
        }
        SlotEvent::MayBeFree => slot_debug!(entry, "key may be free"),
        SlotEvent::Granted { .. } => slot_debug!(entry, "key was handed over"),
        SlotEvent::SessionLost { session } => slot_debug!(entry, session, "backend session lost"),
        SlotEvent::Reconnected => slot_debug!(entry, "backend reconnected"),
        SlotEvent::SealHold => slot_debug!(entry, "another sidecar wants to break a lease"),
        SlotEvent::Drain(reason) => slot_debug!(entry, reason = reason.as_str(), "draining"),
        SlotEvent::Shutdown => slot_debug!(entry, "shutting down"),

        // These are frequent and routine, or the log shows their effect.
        SlotEvent::Tick
        | SlotEvent::Touch(_)
        | SlotEvent::Attach { .. }
        | SlotEvent::Revoke { .. }
        | SlotEvent::PostponeRelease { .. }
        | SlotEvent::CallFinished { .. }
        | SlotEvent::Reconfigure(_) => {}
    }
}

/// Logs a new waiter's position, if it has to wait behind a holder or another waiter. A waiter
/// that queues at the backend shows in the response to its acquire call instead.
pub(crate) fn queue_position(entry: &SlotEntry, waiter: WaiterId) {
    if let Some(ahead) = entry.slot.waiters_ahead(waiter) {
        slot_debug!(entry, waiter = waiter.0, ahead, "acquire queued");
    }
}

/// Logs an action that a slot has returned.
pub(crate) fn action(entry: &SlotEntry, now: Instant, action: &SlotAction) {
    match action {
        SlotAction::Grant { waiter, grant } => slot_debug!(
            entry,
            waiter = waiter.0,
            lease = grant.lease.0,
            token = grant.token.get(),
            waited = ?grant.waited,
            expires_in = ?grant.deadline.remaining(now),
            "lease granted"
        ),
        SlotAction::Refuse { waiter, refusal } => {
            let reason = match refusal {
                AcquireRefusal::Busy { reason, .. } => reason.as_str(),
                AcquireRefusal::Backend(error) if error.recovers_at().is_some() => {
                    BusyReason::Recovering.as_str()
                }
                AcquireRefusal::Backend(error) => error.category().as_str(),
                AcquireRefusal::Draining(reason) => reason.as_str(),
            };
            slot_debug!(entry, waiter = waiter.0, reason, "acquire refused");
        }
        SlotAction::LeaseChanged { lease, change } => match change {
            LeaseChange::Renewed { deadline } => {
                let expires_in = deadline.remaining(now);
                slot_debug!(entry, lease = lease.0, ?expires_in, "lease renewed");
            }
            LeaseChange::Uncertain => slot_debug!(entry, lease = lease.0, "lease uncertain"),
            LeaseChange::Lost(reason) => {
                slot_debug!(
                    entry,
                    lease = lease.0,
                    reason = reason.as_str(),
                    "lease lost"
                );
            }
        },

        // A call is logged when it finishes. The other actions only report a result.
        SlotAction::Call { .. }
        | SlotAction::RenewFinished { .. }
        | SlotAction::RetentionEnded { .. } => {}
    }
}
