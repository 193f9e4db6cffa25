//! Support for `Idempotency-Key`: repeating a request with the same key yields the same result.
//!
//! * A retry that arrives while the first request is in flight joins it. The work continues as long
//!   as at least one of its callers is waiting.
//! * Up to [`MAX_RESULTS`] successful results are cached, each for [`MAX_AGE`]. Handlers respond to
//!   a retry with the lease's current state, so they never overstate how long it is valid
//!   (invariant: Local deadlines).
//! * Failures are not cached, because a retry may succeed: the failed request either had no effect
//!   or is being rolled back. A request is not cached either if all its callers disconnected before
//!   it completed. Neither kind evicts a successful result.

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
const MAX_RESULTS: usize = 10_000;
/// How long a result stays cached.
const MAX_AGE: Duration = Duration::from_mins(10);
/// The maximum length of an idempotency key, in bytes.
const MAX_KEY_LEN: usize = 128;

/// A request's `Idempotency-Key`, with a hash of its method, path, query and body.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct IdempotencyKey<'a> {
    key: &'a str,
    fingerprint: [u8; 32],
}

impl<'a> IdempotencyKey<'a> {
    /// Returns the request's idempotency key, or `None` if it has no such header.
    pub(super) fn from_request(request: &Request<'a>) -> Result<Option<Self>, ApiError> {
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
            Ok(key) if is_printable && (1..=MAX_KEY_LEN).contains(&key.len()) => {
                Ok(Self { key, fingerprint })
            }
            _ => Err(ApiError::InvalidParameter(
                "the Idempotency-Key must be 1 to 128 printable ASCII characters",
            )),
        }
    }
}

/// The result that each caller of a request receives: the value `T`, which is cached for retries,
/// and an optional guard `G`, such as one that releases an undelivered lease when it is dropped.
/// The cache holds only a weak reference to the guard, so the callers alone keep it alive.
pub(super) type WorkResult<T, G> = Result<(T, Option<Rc<G>>), ApiError>;
type WorkFuture<T, G> = LocalBoxFuture<'static, WorkResult<T, G>>;

/// The state of a request after [`IdempotencyCache::start_or_join`].
#[derive(Debug)]
pub(super) enum RequestState<T, G> {
    /// The work has just been started, or an earlier request is still running it.
    InFlight(Shared<WorkFuture<T, G>>),
    /// An earlier request has completed the work. The guard is present as long as an earlier caller
    /// still holds it.
    Completed(T, Option<Rc<G>>),
}

/// The in-flight requests and the cached results, by idempotency key. See [`WorkResult`] for `T`
/// and `G`.
#[derive(Debug)]
pub(super) struct IdempotencyCache<T, G> {
    clock: Clock,
    table: RefCell<EntryTable<T, G>>,
}

#[derive(Debug)]
struct EntryTable<T, G> {
    entries: HashMap<Rc<str>, CacheEntry<T, G>>,
    /// The keys of the cached results, ordered by completion time and entry id.
    completed: BTreeMap<(Instant, u64), Rc<str>>,
    next_id: u64,
}

#[derive(Debug)]
struct CacheEntry<T, G> {
    /// Distinguishes this entry from earlier and later entries with the same key.
    id: u64,
    fingerprint: [u8; 32],
    state: EntryState<T, G>,
}

#[derive(Debug)]
enum EntryState<T, G> {
    InFlight(WeakShared<WorkFuture<T, G>>),
    /// Holds the completion time, the value and the guard.
    Completed(Instant, T, Weak<G>),
}

/// A reference to one cache entry. It has no effect on a later entry that reuses the key.
#[derive(Debug)]
pub(super) struct EntryHandle<T, G> {
    cache: Weak<IdempotencyCache<T, G>>,
    key: Rc<str>,
    id: u64,
}

/// Removes the entry of an in-flight request when all of its callers have dropped the work.
struct ForgetOnDrop<T, G>(Option<EntryHandle<T, G>>);

impl<T: Clone + 'static, G: 'static> IdempotencyCache<T, G> {
    /// Creates an empty cache.
    pub(super) fn new(clock: Clock) -> Rc<Self> {
        Rc::new(Self {
            clock,
            table: RefCell::new(EntryTable {
                entries: HashMap::new(),
                completed: BTreeMap::new(),
                next_id: 0,
            }),
        })
    }

    /// Returns the cached result or the in-flight work for a request. If there is neither, calls
    /// `start` to create the work.
    ///
    /// # Errors
    /// Returns [`ApiError::IdempotencyMismatch`] if the key was used for a different request.
    pub(super) fn start_or_join<W>(
        self: &Rc<Self>,
        request: &IdempotencyKey<'_>,
        start: impl FnOnce(EntryHandle<T, G>) -> W,
    ) -> Result<RequestState<T, G>, ApiError>
    where
        W: Future<Output = WorkResult<T, G>> + 'static,
    {
        let now = self.clock.now();
        let mut table = self.table.borrow_mut();
        table.evict(now);

        if let Some(entry) = table.entries.get(request.key) {
            let existing = match &entry.state {
                EntryState::InFlight(work) => work.upgrade().map(RequestState::InFlight),
                EntryState::Completed(_, value, guard) => {
                    Some(RequestState::Completed(value.clone(), guard.upgrade()))
                }
            };
            match existing {
                Some(_) if entry.fingerprint != request.fingerprint => {
                    return Err(ApiError::IdempotencyMismatch);
                }
                Some(existing) => return Ok(existing),
                None => {}
            }
        }

        let key: Rc<str> = request.key.into();
        let id = table.next_id;
        table.next_id += 1;
        let handle = || EntryHandle {
            cache: Rc::downgrade(self),
            key: Rc::clone(&key),
            id,
        };

        let work = start(handle());
        let mut forget_on_drop = ForgetOnDrop(Some(handle()));
        let work = async move {
            let result = work.await;
            if let Some(handle) = forget_on_drop.0.take() {
                handle.complete(&result);
            }
            result
        };

        // The cache keeps only a weak reference, so the work is dropped with its last caller.
        let work = work.boxed_local().shared();
        if let Some(weak) = work.downgrade() {
            let entry = CacheEntry {
                id,
                fingerprint: request.fingerprint,
                state: EntryState::InFlight(weak),
            };
            table.entries.insert(key, entry);
        }
        Ok(RequestState::InFlight(work))
    }
}

impl<T, G> EntryTable<T, G> {
    /// Evicts expired results, and the oldest ones while the cache is over capacity.
    fn evict(&mut self, now: Instant) {
        while let Some(((completed_at, _), _)) = self.completed.first_key_value() {
            if self.completed.len() <= MAX_RESULTS && now.saturating_since(*completed_at) <= MAX_AGE
            {
                break;
            }
            if let Some((_, key)) = self.completed.pop_first() {
                self.entries.remove(&key);
            }
        }
    }
}

impl<T: Clone, G> EntryHandle<T, G> {
    /// Caches a successful result, or removes the entry if the request failed.
    fn complete(&self, result: &WorkResult<T, G>) {
        let Ok((value, guard)) = result else {
            return self.forget();
        };
        let Some(cache) = self.cache.upgrade() else {
            return;
        };

        let now = cache.clock.now();
        let mut table = cache.table.borrow_mut();
        if let Some(entry) = table.entries.get_mut(&self.key)
            && entry.id == self.id
        {
            let guard = guard.as_ref().map_or_default(Rc::downgrade);
            entry.state = EntryState::Completed(now, value.clone(), guard);
            table.completed.insert((now, self.id), Rc::clone(&self.key));
            table.evict(now);
        }
    }
}

impl<T, G> EntryHandle<T, G> {
    /// Removes the entry, so that a retry runs the request again.
    pub(super) fn forget(&self) {
        let Some(cache) = self.cache.upgrade() else {
            return;
        };

        let mut table = cache.table.borrow_mut();
        let entry = table.entries.get(&self.key);
        if entry.is_some_and(|entry| entry.id == self.id)
            && let Some(CacheEntry {
                state: EntryState::Completed(completed_at, ..),
                ..
            }) = table.entries.remove(&self.key)
        {
            table.completed.remove(&(completed_at, self.id));
        }
    }
}

impl<T, G> Drop for ForgetOnDrop<T, G> {
    fn drop(&mut self) {
        if let Some(handle) = &self.0 {
            handle.forget();
        }
    }
}

#[cfg(test)]
mod tests;
