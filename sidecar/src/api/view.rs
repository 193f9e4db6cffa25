//! Renders the JSON bodies of responses and events.

use std::time::Duration;

use pawl_kit::clock::{Clock, WallTime};
use pawl_lock::{
    BackendError, FencingToken, Instant, Key, LossReason, Occurrence, Owner, PolicyName,
    backend::BusyReason,
    breaks::BrokenLease,
    lease::RenewMode,
    mark::{LastSuccess, Mark},
};
use serde::Serialize;
use serde_json::{Value, json};

use super::error::loss_detail;
use crate::engine::{
    EngineError, HeldKey, HolderInfo, KeyGrant, KeyInfo, LeaseInfo, Pause, PolicyView, SignOfLife,
};

/// Renders a granted lease as of `now`, for a request that was received at `received_at`.
pub(super) fn render_grant(
    lease: &LeaseInfo,
    is_multi_key: bool,
    received_at: Instant,
    now: Instant,
) -> Vec<u8> {
    write_object(|json| {
        json.put("leaseId", lease.lease_id.to_hex());
        json.put("policy", lease.policy.as_str());
        if !is_multi_key {
            put_key(json, &lease.grants[0]);
        }
        json.put_some("permit", lease.permit);
        json.put("mode", lease.mode.as_str());
        json.put("ttlMs", lease.ttl.as_millis());
        put_expiry(json, lease.deadline.remaining(now), lease.valid_until);
        json.put("waitedMs", millis(now.saturating_since(received_at)));
        if is_multi_key {
            json.put_list("grants", &lease.grants, put_key);
        }
    })
}

/// Renders the state of a lease as of `now`.
pub(super) fn render_lease(lease: &LeaseInfo, now: Instant) -> Vec<u8> {
    let renew = match lease.renew {
        RenewMode::Auto => "auto",
        RenewMode::Manual => "manual",
    };

    write_object(|json| {
        json.put("policy", lease.policy.as_str());
        if let [only] = &lease.grants[..] {
            put_key(json, only);
        }
        json.put_some("permit", lease.permit);
        json.put("state", lease_state(lease.is_uncertain));
        json.put("owner", lease.owner.as_str());
        json.put("mode", lease.mode.as_str());
        json.put("renew", renew);
        json.put("ttlMs", lease.ttl.as_millis());
        put_expiry(json, lease.deadline.remaining(now), lease.valid_until);
        json.put("grantedAt", lease.granted_at);
        json.put("heldForMs", millis(lease.held_for));
        if lease.grants.len() > 1 {
            json.put_list("grants", &lease.grants, put_key);
        }
    })
}

/// A recovery pause, as of the response.
#[derive(Clone, Copy)]
pub(super) struct PauseView {
    remaining: Duration,
    is_pending: bool,
}

impl PauseView {
    pub(super) fn new(pause: Pause, clock: &Clock) -> Self {
        Self {
            remaining: pause.until.saturating_since(clock.now()),
            is_pending: pause.is_pending,
        }
    }

    fn put(self, json: &mut JsonWriter) {
        json.put("retryAfterMs", millis(self.remaining));
        json.put_some("pending", self.is_pending.then_some(true));
    }
}

/// Renders the state of a key. The fields of the first holder are repeated at the top level.
pub(super) fn render_key(
    policy: &PolicyName,
    key: &Key,
    info: &KeyInfo,
    waiting_sidecars: Option<u32>,
    last_success: &Result<Option<LastSuccess>, EngineError>,
    pause: Option<PauseView>,
    now: WallTime,
) -> Vec<u8> {
    let put_holder = |json: &mut JsonWriter, holder: &HolderInfo| put_holder(json, holder, now);

    write_object(|json| {
        json.put("policy", policy.as_str());
        json.put("key", key.as_str());
        json.put("held", !info.holders.is_empty());
        json.put_some("reason", info.reason.map(BusyReason::as_str));
        if let Some(pause) = pause {
            pause.put(json);
        }
        if let Some(first) = info.holders.first() {
            put_holder(json, first);
        }
        json.put("waiters", info.waiters);
        json.put("waitingCallers", info.local_waiters);
        json.put_some("waitingSidecars", waiting_sidecars);
        json.put("local", info.is_local);
        json.put("confirmed", info.is_certain);
        json.put_list("holders", &info.holders, put_holder);
        let omitted = info.holder_count - info.holders.len();
        json.put_some("omittedHolders", (omitted > 0).then_some(omitted));
        match last_success {
            Ok(run) => json.put_some("lastSuccess", run.as_ref().map(success_json)),
            Err(error) => json.put("lastSuccessError", error.to_string()),
        }
    })
}

/// Renders a page of the keys that any sidecar holds.
pub(super) fn render_keys(
    policy: &PolicyName,
    keys: &[HeldKey],
    next_cursor: Option<&str>,
    pause: Option<PauseView>,
    now: WallTime,
) -> Vec<u8> {
    let put_held_key = |json: &mut JsonWriter, held: &HeldKey| {
        json.put("key", held.key.as_str());
        match &held.state {
            Ok(info) => {
                json.put_some("reason", info.reason.map(BusyReason::as_str));
                json.put("confirmed", info.is_certain);
                json.put("waitingSidecars", info.waiters);
                json.put_list("holders", &info.holders, |json, holder| {
                    put_holder(json, holder, now);
                });
            }
            Err(error) => json.put("error", error.to_string()),
        }
    };

    write_object(|json| {
        json.put("policy", policy.as_str());
        json.put_list("keys", keys, put_held_key);
        json.put_some("nextCursor", next_cursor);
        if let Some(pause) = pause {
            json.put("reason", BusyReason::Recovering.as_str());
            pause.put(json);
        }
    })
}

fn put_holder(json: &mut JsonWriter, holder: &HolderInfo, now: WallTime) {
    json.put("owner", holder.owner.as_str());
    json.put_some("host", holder.host.as_ref().map(Owner::as_str));
    json.put("mode", holder.mode.as_str());
    json.put_some("fencingToken", holder.token.map(FencingToken::get));
    json.put_some("since", holder.held_for.map(|time| now.minus(time)));
    json.put_some("heldForMs", holder.held_for.map(millis));
    json.put_some("expiresInMs", holder.expires_in.map(millis));
}

/// Renders whether a run is done, given the mark that was read for its occurrence.
pub(super) fn render_run(
    policy: &PolicyName,
    key: &Key,
    occurrence: &Occurrence,
    mark: Option<&Mark>,
) -> Vec<u8> {
    write_object(|json| {
        json.put("policy", policy.as_str());
        json.put("key", key.as_str());
        json.put("occurrence", occurrence.as_str());
        json.put("done", mark.is_some_and(|mark| mark.is_done));
        json.put_some(
            "lastSuccess",
            mark.map(|mark| success_json(&mark.last_success)),
        );
    })
}

/// Describes a successful run, for an inspection and for the error `already_done`.
pub(super) fn success_json(run: &LastSuccess) -> Value {
    json!({
        "occurrence": run.occurrence.as_str(),
        "at": WallTime::from_unix_millis(run.at_ms),
        "agoMs": millis(run.age),
        "owner": run.owner.as_str(),
        "fencingToken": run.token.get(),
    })
}

/// Renders this sidecar's leases, holds and waiters for one policy.
pub(super) fn render_overview(view: &PolicyView) -> Vec<u8> {
    write_object(|json| put_overview(json, view))
}

/// Renders the overviews of several policies, and the number of those that are left out.
pub(super) fn render_overview_of_all(views: &[PolicyView], hidden_count: usize) -> Vec<u8> {
    write_object(|json| {
        json.put_list("policies", views, put_overview);
        json.put("hiddenPolicies", hidden_count);
    })
}

fn put_overview(json: &mut JsonWriter, view: &PolicyView) {
    json.put("policy", view.name.as_str());
    json.put("backend", view.backend);
    json.put("host", view.host.as_str());

    json.put_list("leases", &view.leases, |json, lease| {
        json.put("key", lease.key.as_str());
        json.put("owner", lease.owner.as_str());
        json.put("mode", lease.mode.as_str());
        json.put("state", lease_state(lease.is_uncertain));
        json.put("fencingToken", lease.token.get());
        json.put("heldForMs", millis(lease.held_for));
        json.put("expiresInMs", millis(lease.expires_in));
        match lease.sign_of_life {
            SignOfLife::Stream => json.put("signOfLife", "stream"),
            SignOfLife::Call { ago } => {
                json.put("signOfLife", "call");
                json.put("lastCallAgoMs", millis(ago));
            }
        }
    });
    json.put("leaseCount", view.lease_count);

    json.put_list("holds", &view.keys, |json, key| {
        json.put("key", key.key.as_str());
        json.put("held", key.is_held);
        json.put("leases", key.leases);
        json.put("waiters", key.waiters);
    });
    json.put("holdCount", view.key_count);

    json.put_list("waiting", &view.waiters, |json, waiter| {
        json.put("key", waiter.key.as_str());
        json.put("owner", waiter.owner.as_str());
        json.put("mode", waiter.mode.as_str());
        json.put("waitedMs", millis(waiter.waited));
        if waiter.is_for_permit {
            json.put("forPermit", true);
        }
    });
    json.put("waiters", view.waiter_count);
}

/// Renders the response to the removal of a mark that listed `count` occurrences.
pub(super) fn render_forget(count: usize) -> Vec<u8> {
    write_object(|json| json.put("forgotten", count))
}

/// Renders the response to a break.
pub(super) fn render_break(
    policy: &PolicyName,
    key: &Key,
    token: FencingToken,
    broken: &BrokenLease,
) -> Vec<u8> {
    write_object(|json| {
        json.put("policy", policy.as_str());
        json.put("key", key.as_str());
        json.put("fencingToken", token.get());
        json.put("owner", broken.owner.as_str());
        json.put("freeInMs", millis(broken.free_in));
    })
}

/// Renders the data of a `queued` event. The position starts at 1.
pub(super) fn render_queued(ahead: u32) -> Vec<u8> {
    write_object(|json| json.put("position", u64::from(ahead) + 1))
}

/// Renders the data of a `renewed` or `uncertain` event.
pub(super) fn render_expiry(remaining: Duration, valid_until: WallTime) -> Vec<u8> {
    write_object(|json| put_expiry(json, remaining, valid_until))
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

    write_object(|json| {
        json.put("reason", reason.as_str());
        json.put("detail", detail);
    })
}

/// Converts to whole milliseconds. It rounds down, so that a remaining time is never overstated.
pub(super) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

const fn lease_state(is_uncertain: bool) -> &'static str {
    if is_uncertain { "uncertain" } else { "held" }
}

fn put_key(json: &mut JsonWriter, grant: &KeyGrant) {
    json.put("key", grant.key.as_str());
    json.put("fencingToken", grant.token.get());
}

fn put_expiry(json: &mut JsonWriter, remaining: Duration, valid_until: WallTime) {
    json.put("expiresInMs", millis(remaining));
    json.put("validUntil", valid_until);
}

/// Writes JSON with object members in call order. Member names are not escaped.
struct JsonWriter(Vec<u8>);

/// The initial buffer size for a JSON object, in bytes.
const INITIAL_CAPACITY: usize = 320;

/// Returns a JSON object whose members are written by `fill`.
fn write_object(fill: impl FnOnce(&mut JsonWriter)) -> Vec<u8> {
    let mut json = JsonWriter(Vec::with_capacity(INITIAL_CAPACITY));
    json.nest(*b"{}", fill);
    json.0
}

impl JsonWriter {
    fn put(&mut self, name: &'static str, value: impl Serialize) {
        self.write_name(name);
        serde_json::to_writer(&mut self.0, &value)
            .expect("serializing a plain value to a Vec cannot fail");
    }

    fn put_some(&mut self, name: &'static str, value: Option<impl Serialize>) {
        if let Some(value) = value {
            self.put(name, value);
        }
    }

    /// Writes an array member that contains one object for each item.
    fn put_list<T>(&mut self, name: &'static str, items: &[T], fill: impl Fn(&mut Self, &T)) {
        self.write_name(name);
        self.nest(*b"[]", |json| {
            for item in items {
                json.write_separator();
                json.nest(*b"{}", |json| fill(json, item));
            }
        });
    }

    /// Encloses what `fill` writes in a pair of brackets or braces.
    fn nest(&mut self, [open, close]: [u8; 2], fill: impl FnOnce(&mut Self)) {
        self.0.push(open);
        fill(self);
        self.0.push(close);
    }

    fn write_name(&mut self, name: &str) {
        self.write_separator();
        self.0.push(b'"');
        self.0.extend_from_slice(name.as_bytes());
        self.0.extend_from_slice(b"\":");
    }

    /// Writes a comma, unless this is the first element of its object or array.
    fn write_separator(&mut self) {
        if !matches!(self.0.last(), Some(b'{' | b'[')) {
            self.0.push(b',');
        }
    }
}
