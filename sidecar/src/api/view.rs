//! Converts the engine's results into the types of [`pawl_api`], and renders those as JSON.

use std::time::Duration;

use pawl_api::{
    Broken, Expiry, Grant, Holder, KeyPage, KeyState, KeyToken, LazyList, LeaseState, ListedHold,
    ListedKey, ListedLease, ListedWaiter, Loss, MarkedKey, Overview, OverviewList, RecoveryPause,
    RunState, Success, Timestamp,
};
use pawl_kit::clock::{Clock, WallTime};
use pawl_lock::{
    BackendError, FencingToken, Instant, Key, LossReason, Occurrence, PolicyName,
    backend::{self, BusyReason},
    breaks::BrokenLease,
    lease::RenewMode,
    mark::{LastSuccess, ListedMark, Mark},
};
use serde::Serialize;

use super::error::loss_detail;
use crate::engine::{
    EngineError, HolderInfo, KeyGrant, KeyInfo, KeySummary, LeaseInfo, LeaseSummary, Pause,
    PolicyView, SignOfLife, WaiterSummary,
};

/// The initial size of a body's buffer, in bytes. A grant usually fits.
const INITIAL_CAPACITY: usize = 320;

/// Renders the body of a response, or the data of an event.
pub(super) fn to_json(body: &impl Serialize) -> Vec<u8> {
    let mut json = Vec::with_capacity(INITIAL_CAPACITY);
    serde_json::to_writer(&mut json, body).expect("writing a plain value to a Vec cannot fail");
    json
}

/// Renders a granted lease as of `now`, for a request that was received at `received_at`.
pub(super) fn render_grant(
    lease: &LeaseInfo,
    is_multi_key: bool,
    received_at: Instant,
    now: Instant,
) -> Vec<u8> {
    let (only_key, grants) = lease_keys(lease, is_multi_key);
    to_json(&Grant {
        lease_id: lease.lease_id.to_hex().into(),
        policy: lease.policy.as_str().into(),
        only_key,
        permit: lease.permit,
        mode: lease.mode.as_str().into(),
        ttl_ms: lease.ttl.as_millis().into(),
        expiry: expiry(lease.deadline.remaining(now), lease.valid_until),
        waited_ms: millis(now.saturating_since(received_at)),
        grants,
    })
}

/// Renders the state of a lease as of `now`.
pub(super) fn render_lease(lease: &LeaseInfo, now: Instant) -> Vec<u8> {
    let (only_key, grants) = lease_keys(lease, lease.grants.len() > 1);
    let renew = match lease.renew {
        RenewMode::Auto => "auto",
        RenewMode::Manual => "manual",
    };

    to_json(&LeaseState {
        policy: lease.policy.as_str().into(),
        only_key,
        permit: lease.permit,
        state: lease_state(lease.is_uncertain).into(),
        owner: lease.owner.as_str().into(),
        mode: lease.mode.as_str().into(),
        renew: renew.into(),
        ttl_ms: lease.ttl.as_millis().into(),
        expiry: expiry(lease.deadline.remaining(now), lease.valid_until),
        granted_at: timestamp(lease.granted_at),
        held_for_ms: millis(lease.held_for),
        grants,
    })
}

/// Returns either the only key of a lease, or the list of its keys.
fn lease_keys(lease: &LeaseInfo, is_list: bool) -> (Option<KeyToken<'_>>, Vec<KeyToken<'_>>) {
    let grants = lease.grants.iter();
    let mut keys = grants.map(|KeyGrant { key, token }| key_token(key, *token));
    if is_list {
        (None, keys.collect())
    } else {
        (keys.next(), Vec::new())
    }
}

fn key_token(key: &Key, token: FencingToken) -> KeyToken<'_> {
    KeyToken {
        key: key.as_str().into(),
        fencing_token: token.get(),
    }
}

const fn lease_state(is_uncertain: bool) -> &'static str {
    if is_uncertain { "uncertain" } else { "held" }
}

pub(super) fn expiry(remaining: Duration, valid_until: WallTime) -> Expiry {
    Expiry {
        expires_in_ms: millis(remaining),
        valid_until: timestamp(valid_until),
    }
}

/// Describes a recovery pause as of this moment.
pub(super) fn recovery_pause(pause: Pause, clock: &Clock) -> RecoveryPause {
    RecoveryPause {
        retry_after_ms: millis(pause.until.saturating_since(clock.now())),
        pending: pause.is_pending,
    }
}

/// Renders the state of a key.
pub(super) fn render_key(
    policy: &PolicyName,
    key: &Key,
    info: &KeyInfo,
    waiting_sidecars: Option<u32>,
    last_success: &Result<Option<LastSuccess>, EngineError>,
    pause: Option<RecoveryPause>,
    now: WallTime,
) -> Vec<u8> {
    let holders = info.holders.iter().map(|info| dated_holder(info, now));
    let (last_success, last_success_error) = match last_success {
        Ok(run) => (run.as_ref().map(success), None),
        Err(error) => (None, Some(error.to_string().into())),
    };

    to_json(&KeyState {
        policy: policy.as_str().into(),
        key: key.as_str().into(),
        held: !info.holders.is_empty(),
        reason: info.reason.map(|reason| reason.as_str().into()),
        pause,
        first_holder: holders.clone().next(),
        waiters: info.waiters,
        waiting_callers: info.local_waiters,
        waiting_sidecars,
        local: info.is_local,
        confirmed: info.is_certain,
        holders: LazyList(holders),
        omitted_holders: info.holder_count - info.holders.len(),
        last_success,
        last_success_error,
    })
}

/// The state of a key in a list.
pub(super) trait ListedState: Sized {
    /// Describes a key with this state, or with the error that hides it.
    fn view(listed: &backend::ListedKey<Self>, now: WallTime) -> impl Serialize;
}

/// Renders a page of a list, whose cursor has been encrypted.
pub(super) fn render_page<T: ListedState>(
    policy: &PolicyName,
    page: &backend::KeyPage<T>,
    pause: Option<RecoveryPause>,
    now: WallTime,
) -> Vec<u8> {
    to_json(&KeyPage {
        policy: policy.as_str().into(),
        keys: LazyList(page.keys.iter().map(|listed| T::view(listed, now))),
        next_cursor: page.next_cursor.as_deref().map(Into::into),
        reason: pause.map(|_| BusyReason::Recovering.as_str().into()),
        pause,
    })
}

impl ListedState for ListedMark {
    fn view(listed: &backend::ListedKey<Self>, _: WallTime) -> impl Serialize {
        let mark = listed.state.as_ref();
        MarkedKey {
            key: listed.key.as_str().into(),
            done: mark.ok().map(|mark| mark.is_done),
            last_success: mark.ok().map(|mark| success(&mark.last_success)),
            error: mark.err().map(|error| error.to_string().into()),
        }
    }
}

impl ListedState for KeyInfo {
    fn view(held: &backend::ListedKey<Self>, now: WallTime) -> impl Serialize {
        let key = held.key.as_str().into();
        match &held.state {
            Ok(info) => ListedKey {
                key,
                reason: info.reason.map(|reason| reason.as_str().into()),
                confirmed: Some(info.is_certain),
                waiting_sidecars: Some(info.waiters),
                holders: Some(
                    info.holders
                        .iter()
                        .map(|it| dated_holder(it, now))
                        .collect(),
                ),
                error: None,
            },
            Err(error) => ListedKey {
                key,
                error: Some(error.to_string().into()),
                ..ListedKey::default()
            },
        }
    }
}

/// Describes a holder without a wall time.
pub(super) fn holder(info: &HolderInfo) -> Holder<'_> {
    Holder {
        owner: info.owner.as_str().into(),
        host: info.host.as_ref().map(|host| host.as_str().into()),
        mode: Some(info.mode.as_str().into()),
        fencing_token: info.token.map(FencingToken::get),
        since: None,
        held_for_ms: info.held_for.map(millis),
        expires_in_ms: info.expires_in.map(millis),
    }
}

fn dated_holder(info: &HolderInfo, now: WallTime) -> Holder<'_> {
    Holder {
        since: info.held_for.map(|time| timestamp(now.minus(time))),
        ..holder(info)
    }
}

/// Renders whether a run is done, given the mark that was read for its occurrence.
pub(super) fn render_run(
    policy: &PolicyName,
    key: &Key,
    occurrence: &Occurrence,
    mark: Option<&Mark>,
) -> Vec<u8> {
    to_json(&RunState {
        policy: policy.as_str().into(),
        key: key.as_str().into(),
        occurrence: occurrence.as_str().into(),
        done: mark.is_some_and(|mark| mark.is_done),
        last_success: mark.map(|mark| success(&mark.last_success)),
    })
}

/// Describes a successful run, for an inspection and for the error `already_done`.
pub(super) fn success(run: &LastSuccess) -> Success<'_> {
    Success {
        ago_ms: Some(millis(run.age)),
        at: Some(timestamp(WallTime::from_unix_millis(run.at_ms))),
        fencing_token: Some(run.token.get()),
        occurrence: run.occurrence.as_str().into(),
        owner: Some(run.owner.as_str().into()),
    }
}

/// Renders the overviews of several policies, and the number of those that are left out.
pub(super) fn render_overview_of_all(views: &[PolicyView], hidden_count: usize) -> Vec<u8> {
    to_json(&OverviewList {
        policies: LazyList(views.iter().map(overview)),
        hidden_policies: hidden_count,
    })
}

/// Describes this sidecar's leases, holds and waiters for one policy.
pub(super) fn overview(view: &PolicyView) -> impl Serialize {
    Overview {
        policy: view.name.as_str().into(),
        backend: view.backend.into(),
        host: view.host.as_str().into(),
        leases: LazyList(view.leases.iter().map(listed_lease)),
        lease_count: view.lease_count,
        holds: LazyList(view.keys.iter().map(listed_hold)),
        hold_count: view.key_count,
        waiting: LazyList(view.waiters.iter().map(listed_waiter)),
        waiter_count: view.waiter_count,
    }
}

fn listed_lease(lease: &LeaseSummary) -> ListedLease<'_> {
    let (sign_of_life, last_call_ago_ms) = match lease.sign_of_life {
        SignOfLife::Stream => ("stream", None),
        SignOfLife::Call { ago } => ("call", Some(millis(ago))),
    };

    ListedLease {
        key: lease.key.as_str().into(),
        owner: lease.owner.as_str().into(),
        mode: lease.mode.as_str().into(),
        state: lease_state(lease.is_uncertain).into(),
        fencing_token: lease.token.get(),
        held_for_ms: millis(lease.held_for),
        expires_in_ms: millis(lease.expires_in),
        sign_of_life: sign_of_life.into(),
        last_call_ago_ms,
    }
}

fn listed_hold(key: &KeySummary) -> ListedHold<'_> {
    ListedHold {
        key: key.key.as_str().into(),
        held: key.is_held,
        leases: key.leases,
        waiters: key.waiters,
    }
}

fn listed_waiter(waiter: &WaiterSummary) -> ListedWaiter<'_> {
    ListedWaiter {
        key: waiter.key.as_str().into(),
        owner: waiter.owner.as_str().into(),
        mode: waiter.mode.as_str().into(),
        waited_ms: millis(waiter.waited),
        for_permit: waiter.is_for_permit,
    }
}

/// Renders the response to a break.
pub(super) fn render_break(
    policy: &PolicyName,
    key: &Key,
    token: FencingToken,
    broken: &BrokenLease,
) -> Vec<u8> {
    to_json(&Broken {
        policy: policy.as_str().into(),
        key: key_token(key, token),
        owner: broken.owner.as_str().into(),
        free_in_ms: millis(broken.free_in),
    })
}

/// Renders the data of a `lost` event. `break_note` is the reason that a break has given.
pub(super) fn render_loss(
    reason: LossReason,
    cause: Option<&BackendError>,
    break_note: Option<&str>,
) -> Vec<u8> {
    let detail = match break_note {
        // The owner may print this text, and somebody else has written it.
        Some(note) => format!(
            "the lease was broken on request: {}",
            note.replace(char::is_control, " ")
        ),
        None => loss_detail(reason, cause),
    };

    to_json(&Loss {
        reason: reason.as_str().into(),
        detail: detail.into(),
    })
}

/// Converts to whole milliseconds. It rounds down, so that a remaining time is never overstated.
pub(super) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

pub(super) fn timestamp(time: WallTime) -> Timestamp {
    Timestamp::from_unix_millis(time.unix_millis())
}
