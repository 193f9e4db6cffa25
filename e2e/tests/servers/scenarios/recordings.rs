//! Opens what the programs of a released version have really stored (invariant: Neighbouring
//! versions work together).
//!
//! The [`recorder`] plays the same scene on every server, and saves the server's raw contents in
//! `e2e/samples/VERSION/recorded/`. [`assert_opens_whole`] loads them into a fresh server, and
//! continues the scene with the current backend.

use std::{collections::BTreeMap, ffi::OsString, time::Duration};

use pawl_backends::Scope;
use pawl_e2e::{
    harness::{
        AcquireRequestExt as _, BackendHandle, LONG_TTL, acquire_request, assert_extended,
        done_request, expect_response, key, owner,
    },
    samples::FLOOR,
};
use pawl_lock::{
    BackendToken, FencingToken, Namespace, PolicyName,
    backend::{AcquireRequest, BusyReason},
    breaks::BreakMessage,
    lease::{LockMode, QueueOrder},
    token::TOKENS_PER_BLOCK,
};
use serde_json::Value;

pub(crate) use self::recording::Recording;
use self::recording::{RecordedLease, RecordedNote};

pub(crate) mod recorder;
mod recording;

/// A key with an exclusive lease that has been renewed, and with a waiter.
pub(crate) const EXCLUSIVE_KEY: &str = "orders/42";
/// A key with shared leases of two sidecars, whose tokens are ahead of the clock.
const SHARED_KEY: &str = "catalog";
/// A key whose lease was broken, and whose token is ahead of the clock.
const BROKEN_KEY: &str = "hung";
/// A key with a mark. Most servers have to encode its name.
const MARKED_KEY: &str = "reports/Zürich {100%}|daily";
/// A key whose mark is full. Its occurrences are numbers from 0.
const FULL_MARK_KEY: &str = "backfills";
/// A released key.
pub(crate) const RELEASED_KEY: &str = "released";
/// A released key whose token is ahead of the clock.
const AHEAD_KEY: &str = "ahead";

/// The occurrences of the mark, oldest first.
const OCCURRENCES: [&str; 3] = ["monday", "tuesday", "wednesday"];
/// The occurrence that ran after those, and was then forgotten.
const FORGOTTEN: &str = "holiday";
/// The owner of their runs.
const RUNNER: &str = "cron@zürich";

/// The reason of each request to break a lease, with the separators of the stored formats.
const BREAK_REASON: &str = "100% stuck; since \u{bd} h";

/// The raw contents of a server, by name.
pub(crate) type RawValues = BTreeMap<String, Value>;

/// A server whose contents can be recorded and loaded again.
pub(crate) trait RecordedServer {
    /// The name of its recordings.
    const NAME: &str;
    /// The namespace and the name of the policy.
    const POLICY: (&str, &str) = ("samples", "jobs");
    /// The policy's order, which is `Any` only for a backend without a queue.
    const ORDER: QueueOrder = QueueOrder::Fifo;

    /// Returns the policy's `spec.backend`.
    fn backend_spec(&self) -> Value;

    /// Returns the variables with which a sidecar reaches the server.
    fn environment(&self) -> Vec<(&'static str, OsString)> {
        Vec::new()
    }

    /// Opens the current backend for the policy.
    fn open_backend(&self) -> BackendHandle;

    /// Returns everything that Pawl has stored.
    async fn dump(&self) -> RawValues;

    /// Stores these values, in place of any with the same names.
    async fn load(&self, values: &RawValues);

    /// Returns the policy's scope.
    fn scope() -> Scope {
        let (namespace, policy) = Self::POLICY;
        let namespace = Namespace::try_new(namespace).unwrap();
        Scope::for_policy(&namespace, &PolicyName::try_new(policy).unwrap())
    }
}

/// Loads a recording into a fresh server, and asserts that its leases, its waiter, its break notes,
/// its marks and its tokens are all still in force. Leaves all keys free.
pub(crate) async fn assert_opens_whole<S: RecordedServer>(server: &S, recording: &Recording) {
    server.load(&recording.values).await;
    let scene = LoadedScene {
        recording,
        sidecar: server.open_backend(),
        order: S::ORDER,
    };

    scene.assert_leases_and_waiter_are_seen().await;
    // A backend that looked for a heartbeat under another name would have written a placeholder.
    assert_eq!(
        heartbeat_names(&server.dump().await),
        heartbeat_names(&recording.values)
    );
    scene.assert_break_notes_are_read().await;
    scene.renew_and_release_leases().await;
    scene.assert_tokens_increase().await;
    scene.assert_mark_is_whole().await;
    if let Some(occurrence_count) = recording.full_mark_size {
        scene.assert_full_mark_is_whole(occurrence_count).await;
    }
}

/// Returns the names of the heartbeat records, which only the compare-and-swap stores have.
fn heartbeat_names(values: &RawValues) -> Vec<&String> {
    let is_heartbeat = |name: &&String| values[*name].to_string().contains("beats");
    values.keys().filter(is_heartbeat).collect()
}

/// Returns the token of the hold that has granted `token`, as one of its first 32 leases.
fn hold_token(token: u64) -> BackendToken {
    BackendToken::starting_at(token - token % u64::from(TOKENS_PER_BLOCK)).unwrap()
}

/// The current backend on a server that has a recording's values.
struct LoadedScene<'a> {
    recording: &'a Recording,
    sidecar: BackendHandle,
    order: QueueOrder,
}

impl LoadedScene<'_> {
    async fn assert_leases_and_waiter_are_seen(&self) {
        // This comes first, because a queue entry soon expires without its sidecar.
        if self.recording.waiter.is_some() {
            assert_eq!(self.sidecar.inspect(&key(EXCLUSIVE_KEY)).await.waiters, 1);
        }

        for lease in &self.recording.leases {
            let (hold, token) = self.hold_of(lease);
            let holders = self.sidecar.inspect(&hold.key).await.holders;
            let holder = holders.iter().find(|holder| holder.owner == hold.owner);
            let holder = holder.unwrap_or_else(|| panic!("{} is not in {holders:?}", hold.owner));
            let host = lease.host.as_deref().map(owner);
            assert_eq!(
                (holder.mode, holder.token, &holder.host),
                (hold.mode, Some(token), &host)
            );
            assert_eq!(
                holder.reason == BusyReason::Reserved,
                lease.note == Some(RecordedNote::Broken),
                "{holder:?}"
            );
            self.sidecar.expect_busy(&self.attempt(&lease.key)).await;
        }

        let reader = self.attempt(EXCLUSIVE_KEY).with_mode(LockMode::Shared);
        self.sidecar.expect_busy(&reader).await;
    }

    async fn assert_break_notes_are_read(&self) {
        for lease in &self.recording.leases {
            let (hold, token) = self.hold_of(lease);
            let call = self.sidecar.backend.read_breaks(&hold.key, Duration::ZERO);
            let holds = expect_response("read_breaks", call).await;
            let stored = holds.into_iter().find(|it| it.id == Some(hold.hold));

            let kind = stored.unwrap().note.map(|note| match &note.message {
                BreakMessage::Request { reason } => {
                    assert_eq!((note.token, &**reason), (token.first(), BREAK_REASON));
                    RecordedNote::Unanswered
                }
                BreakMessage::NotFound { .. } => {
                    assert!(note.lists(token.first()), "{note:?}");
                    RecordedNote::Listed
                }
                BreakMessage::Broken(broken) => {
                    assert_eq!((note.token, &broken.owner), (token.first(), &hold.owner));
                    RecordedNote::Broken
                }
            });
            assert_eq!(kind, lease.note, "{}", lease.owner);
        }
    }

    async fn renew_and_release_leases(&self) {
        for lease in &self.recording.leases {
            let (hold, token) = self.hold_of(lease);
            assert_extended(self.sidecar.renew(&hold, token).await);
            self.sidecar.expect_busy(&self.attempt(&lease.key)).await;
            self.sidecar.expect_released(&hold, token).await;
        }
    }

    async fn assert_tokens_increase(&self) {
        for (name, last_token) in &self.recording.last_tokens {
            let mut next = self.attempt(name);
            // It is the waiter's turn, and the key may already have been handed over to it.
            if let Some(waiter) = &self.recording.waiter
                && name == EXCLUSIVE_KEY
            {
                next = next.queued();
                next.hold = waiter.parse().unwrap();
            }
            let token = self.sidecar.expect_granted(&next).await.token;
            self.sidecar.expect_released(&next, token).await;

            let last = hold_token(*last_token);
            assert!(
                token > last && !last.contains(token.first()),
                "{name}: {token} follows {last}"
            );
            // A backend that missed the block would count the whole millisecond as used.
            if last.block() > 0 && last.millis() >= FLOOR {
                assert_eq!(token.millis(), last.millis(), "{name}");
            }
        }
    }

    async fn assert_mark_is_whole(&self) {
        let run = self.attempt(MARKED_KEY);
        let mark = self.sidecar.read_mark(&run.key).await;
        let mark = mark.expect("the key has a mark");
        assert_eq!(mark.occurrence_count, OCCURRENCES.len());

        let newest = mark.last_success;
        let token = FencingToken::try_new(self.recording.last_tokens[MARKED_KEY]).unwrap();
        let last_run = if self.recording.has_forgotten {
            FORGOTTEN
        } else {
            OCCURRENCES[2]
        };
        assert_eq!(newest.occurrence.as_str(), last_run);
        assert!(!self.sidecar.is_done(&run.key, FORGOTTEN).await);
        assert_eq!((newest.owner.as_str(), newest.token), (RUNNER, token));
        let since_start = Duration::from_millis(newest.at_ms.abs_diff(self.recording.started_ms));
        assert!(since_start < Duration::from_mins(10), "{newest:?}");

        // The occurrences also survive the next run, which rewrites the mark.
        assert!(!self.sidecar.is_done(&run.key, "thursday").await);
        let token = self.sidecar.expect_granted(&run).await.token;
        let done = done_request(&run, token, "thursday", LONG_TTL);
        self.sidecar.expect_applied(&done).await;
        self.sidecar.expect_released(&run, token).await;
        for name in OCCURRENCES.into_iter().chain(["thursday"]) {
            assert!(self.sidecar.is_done(&run.key, name).await, "{name}");
        }
        assert!(!self.sidecar.is_done(&run.key, FORGOTTEN).await);
    }

    async fn assert_full_mark_is_whole(&self, occurrence_count: usize) {
        let key = key(FULL_MARK_KEY);
        let mark = self.sidecar.read_mark(&key).await;
        let mark = mark.expect("the key has a mark");

        assert_eq!(mark.occurrence_count, occurrence_count);
        // A mark is a burst only if its occurrences expire in almost exactly a century.
        assert!(mark.burst_remaining.is_some(), "{mark:?}");
        for number in 0..occurrence_count {
            let name = number.to_string();
            assert!(self.sidecar.is_done(&key, &name).await, "{name}");
        }
    }

    /// Builds an exclusive try-lock.
    fn attempt(&self, key_name: &str) -> AcquireRequest {
        AcquireRequest {
            order: self.order,
            ..acquire_request(key_name)
        }
    }

    /// Returns the attempt and the token by which a lease's sidecar names its hold.
    fn hold_of(&self, lease: &RecordedLease) -> (AcquireRequest, BackendToken) {
        let mut hold = self.attempt(&lease.key).with_owner(&lease.owner);
        hold.hold = lease.hold.parse().unwrap();
        if lease.is_shared {
            hold.mode = LockMode::Shared;
        }

        (hold, hold_token(lease.fencing_token))
    }
}
