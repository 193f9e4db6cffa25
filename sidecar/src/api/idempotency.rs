//! `Idempotency-Key`: the same key and request again has the same outcome.
//!
//! * While the first request is under way, a second joins it. The work goes on as long as one of its callers is there.
//! * Successes are remembered: [`MAX_OUTCOMES`] of them, each for [`MAX_AGE`]. The verbs answer a replay with the
//!   lease as it is then, so that no lease is said to live longer than it does (law 3).
//! * Failures are not remembered, because asking again may succeed: nothing was applied, or it is being compensated. They
//!   push out no success. The same goes for a request that all of its callers left.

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

/// The most outcomes that are remembered. Requests that are under way are bounded by the connections.
const MAX_OUTCOMES: usize = 10_000;
/// How long an outcome is remembered.
const MAX_AGE: Duration = Duration::from_mins(10);
/// The longest key.
const MAX_KEY: usize = 128;

/// A request's Idempotency-Key, and a hash of everything else that makes it this request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct RequestKey<'a> {
    key: &'a str,
    fingerprint: [u8; 32],
}

impl<'a> RequestKey<'a> {
    /// The key of a request, if it has one.
    pub(super) fn of(request: &Request<'a>) -> Result<Option<Self>, ApiError> {
        let Some(key) = request.headers.idempotency_key else {
            return Ok(None);
        };
        let mut hash = Sha256::new();
        // None of these contains a line feed, so two different requests are never hashed as the same text.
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

/// The result of a request, for each of its callers: the outcome, and a guard that only the callers keep alive.
pub(super) type Done<T, G> = Result<(T, Option<Rc<G>>), ApiError>;
type Work<T, G> = LocalBoxFuture<'static, Done<T, G>>;

/// A request with a key.
#[derive(Debug)]
pub(super) enum Begun<T, G> {
    /// It is under way: begun now, or joined.
    Work(Shared<Work<T, G>>),
    /// It was done before. The guard is there while an earlier caller has not got its answer.
    Done(T, Option<Rc<G>>),
}

/// All keys that are known.
#[derive(Debug)]
pub(super) struct Replays<T, G> {
    clock: Clock,
    table: RefCell<Table<T, G>>,
}

#[derive(Debug)]
struct Table<T, G> {
    entries: HashMap<Rc<str>, Entry<T, G>>,
    /// The outcomes that are remembered, oldest first: since when, and of which entry.
    done: BTreeMap<(Instant, u64), Rc<str>>,
    next: u64,
}

#[derive(Debug)]
struct Entry<T, G> {
    number: u64,
    fingerprint: [u8; 32],
    phase: Phase<T, G>,
}

#[derive(Debug)]
enum Phase<T, G> {
    UnderWay(WeakShared<Work<T, G>>),
    /// Since this instant.
    Done(Instant, T, Weak<G>),
}

/// One entry, as its request knows it.
#[derive(Debug)]
pub(super) struct Ticket<T, G> {
    replays: Weak<Replays<T, G>>,
    key: Rc<str>,
    number: u64,
}

/// Forgets a request that all of its callers left.
struct UnderWay<T, G>(Option<Ticket<T, G>>);

impl<T: Clone + 'static, G: 'static> Replays<T, G> {
    /// Knows no key.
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

    /// Begins a request, joins it, or finds its outcome.
    ///
    /// # Errors
    /// [`ApiError::Mismatch`] if the key belongs to another request.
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
        let (work, mut under_way) = (start(ticket()), UnderWay(Some(ticket())));
        let work = async move {
            let done = work.await;
            if let Some(ticket) = under_way.0.take() {
                ticket.finish(&done);
            }
            done
        };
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
    /// Forgets outcomes that are too old, and the oldest if there are too many.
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
    /// Remembers a success, forgets a failure.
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
    /// Forgets the request, so that it can be made anew.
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
