//! Support for `Idempotency-Key`: repeating a request with the same key yields the same result.
//!
//! * A retry that arrives while the first request is in flight joins it. The work continues as long
//!   as at least one of its callers is waiting.
//! * Up to [`MAX_RESULTS`] successful results are cached, each for [`MAX_AGE`]. Handlers respond to
//!   a retry with the lease's current state, so they never overstate how long it is valid
//!   (invariant: Local deadlines).
//! * Failures are not cached, because a retry may succeed: the failed request either had no effect
//!   or is being rolled back. Requests that all their callers abandoned are not cached either.
//!   Neither kind evicts a successful result.

use std::{
    cell::RefCell,
    collections::{BTreeMap, HashMap},
    rc::{Rc, Weak},
    time::Duration,
};

use futures::future::{FutureExt, LocalBoxFuture, Shared, WeakShared};
use pawl_kit::clock::Clock;
use pawl_lock::Instant;
use sha2::{Digest, Sha256};

use super::{error::ApiError, request::Request};

/// The maximum number of cached results. In-flight requests do not count, because the connection
/// limit bounds them.
const MAX_OUTCOMES: usize = 10_000;
/// How long a result stays cached.
const MAX_AGE: Duration = Duration::from_mins(10);
/// The maximum length of an idempotency key, in bytes.
const MAX_KEY: usize = 128;

/// A request's `Idempotency-Key`, with a hash of its method, path, query and body.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct RequestKey<'a> {
    key: &'a str,
    fingerprint: [u8; 32],
}

impl<'a> RequestKey<'a> {
    /// Returns the request's idempotency key, or `None` if it has no such header.
    pub(super) fn of(request: &Request<'a>) -> Result<Option<Self>, ApiError> {
        let Some(key) = request.headers.idempotency_key else {
            return Ok(None);
        };

        let mut hash = Sha256::new();
        // None of these can contain a line feed, so different requests never produce the same hash
        // input.
        for line in [request.method, request.path, request.query] {
            hash.update(line);
            hash.update("\n");
        }
        hash.update(&request.body);

        Self::try_new(key, hash.finalize().into()).map(Some)
    }

    fn try_new(key: &'a [u8], fingerprint: [u8; 32]) -> Result<Self, ApiError> {
        let is_printable = key.iter().all(|byte| matches!(byte, b' '..=b'~'));
        match str::from_utf8(key) {
            Ok(key) if is_printable && (1..=MAX_KEY).contains(&key.len()) => {
                Ok(Self { key, fingerprint })
            }
            _ => Err(ApiError::Parameter(
                "the Idempotency-Key is not 1 to 128 printable ASCII characters",
            )),
        }
    }
}

/// The result that each caller of a request receives: a value `T`, and an optional guard `G`. The
/// cache holds only a weak reference to the guard, so the callers alone keep it alive.
pub(super) type Done<T, G> = Result<(T, Option<Rc<G>>), ApiError>;
type Work<T, G> = LocalBoxFuture<'static, Done<T, G>>;

/// The state of a request after [`IdempotencyCache::start_or_join`].
#[derive(Debug)]
pub(super) enum Begun<T, G> {
    /// The work has just been started, or an earlier request is still running it.
    Work(Shared<Work<T, G>>),
    /// An earlier request has completed the work. The guard is present as long as an earlier caller
    /// still holds it.
    Done(T, Option<Rc<G>>),
}

/// The in-flight requests and the cached results, by idempotency key.
#[derive(Debug)]
pub(super) struct Replays<T, G> {
    clock: Clock,
    table: RefCell<Table<T, G>>,
}

#[derive(Debug)]
struct Table<T, G> {
    entries: HashMap<Rc<str>, Entry<T, G>>,
    /// The keys of the cached results, ordered by completion time and entry id.
    done: BTreeMap<(Instant, u64), Rc<str>>,
    next: u64,
}

#[derive(Debug)]
struct Entry<T, G> {
    /// Distinguishes this entry from earlier and later entries with the same key.
    number: u64,
    fingerprint: [u8; 32],
    phase: Phase<T, G>,
}

#[derive(Debug)]
enum Phase<T, G> {
    UnderWay(WeakShared<Work<T, G>>),
    /// Holds the completion time, the value and the guard.
    Done(Instant, T, Weak<G>),
}

/// A reference to one cache entry. It has no effect on a later entry that reuses the key.
#[derive(Debug)]
pub(super) struct Ticket<T, G> {
    replays: Weak<Replays<T, G>>,
    key: Rc<str>,
    number: u64,
}

/// Removes the entry of an in-flight request when all of its callers have dropped the work.
struct UnderWay<T, G>(Option<Ticket<T, G>>);

impl<T: Clone + 'static, G: 'static> Replays<T, G> {
    /// Creates an empty cache.
    pub(super) fn new(clock: Clock) -> Rc<Self> {
        Rc::new(Self {
            clock,
            table: RefCell::new(Table {
                entries: HashMap::new(),
                done: BTreeMap::new(),
                next: 0,
            }),
        })
    }

    /// Returns the cached result or the in-flight work for a request. If there is neither, calls
    /// `start` to create the work.
    ///
    /// # Errors
    /// Returns [`ApiError::IdempotencyMismatch`] if the key belongs to a different request.
    pub(super) fn begin<W>(
        self: &Rc<Self>,
        request: &RequestKey<'_>,
        start: impl FnOnce(Ticket<T, G>) -> W,
    ) -> Result<Begun<T, G>, ApiError>
    where
        W: Future<Output = Done<T, G>> + 'static,
    {
        let now = self.clock.now();
        let mut table = self.table.borrow_mut();
        table.expire(now);

        if let Some(entry) = table.entries.get(request.key) {
            let begun = match &entry.phase {
                Phase::UnderWay(work) => work.upgrade().map(Begun::Work),
                Phase::Done(_, outcome, guard) => {
                    Some(Begun::Done(outcome.clone(), guard.upgrade()))
                }
            };
            match begun {
                Some(_) if entry.fingerprint != request.fingerprint => {
                    return Err(ApiError::Mismatch);
                }
                Some(begun) => return Ok(begun),
                None => {}
            }
        }

        let key: Rc<str> = request.key.into();
        let number = table.next;
        table.next += 1;
        let ticket = || Ticket {
            replays: Rc::downgrade(self),
            key: Rc::clone(&key),
            number,
        };

        let work = start(ticket());
        let mut under_way = UnderWay(Some(ticket()));
        let work = async move {
            let done = work.await;
            if let Some(ticket) = under_way.0.take() {
                ticket.finish(&done);
            }
            done
        };

        // The cache keeps only a weak reference, so the work is dropped with its last caller.
        let work = work.boxed_local().shared();
        if let Some(weak) = work.downgrade() {
            let entry = Entry {
                number,
                fingerprint: request.fingerprint,
                phase: Phase::UnderWay(weak),
            };
            table.entries.insert(key, entry);
        }
        Ok(Begun::Work(work))
    }
}

impl<T, G> Table<T, G> {
    /// Evicts expired results, and the oldest ones while the cache is over capacity.
    fn expire(&mut self, now: Instant) {
        while let Some(((at, _), _)) = self.done.first_key_value() {
            if self.done.len() <= MAX_OUTCOMES && now.saturating_since(*at) <= MAX_AGE {
                break;
            }
            if let Some((_, key)) = self.done.pop_first() {
                self.entries.remove(&key);
            }
        }
    }
}

impl<T: Clone, G> Ticket<T, G> {
    /// Caches a successful result, or removes the entry if the request failed.
    fn finish(&self, done: &Done<T, G>) {
        let Ok((outcome, guard)) = done else {
            return self.forget();
        };
        let Some(replays) = self.replays.upgrade() else {
            return;
        };

        let now = replays.clock.now();
        let mut table = replays.table.borrow_mut();
        if let Some(entry) = table.entries.get_mut(&self.key)
            && entry.number == self.number
        {
            let guard = guard.as_ref().map(Rc::downgrade).unwrap_or_default();
            entry.phase = Phase::Done(now, outcome.clone(), guard);
            table.done.insert((now, self.number), Rc::clone(&self.key));
            table.expire(now);
        }
    }
}

impl<T, G> Ticket<T, G> {
    /// Removes the entry, so that a retry runs the request again.
    pub(super) fn forget(&self) {
        let Some(replays) = self.replays.upgrade() else {
            return;
        };

        let mut table = replays.table.borrow_mut();
        let entry = table.entries.get(&self.key);
        if entry.is_some_and(|entry| entry.number == self.number)
            && let Some(Entry {
                phase: Phase::Done(at, ..),
                ..
            }) = table.entries.remove(&self.key)
        {
            table.done.remove(&(at, self.number));
        }
    }
}

impl<T, G> Drop for UnderWay<T, G> {
    fn drop(&mut self) {
        if let Some(ticket) = &self.0 {
            ticket.forget();
        }
    }
}

#[cfg(test)]
mod tests;
