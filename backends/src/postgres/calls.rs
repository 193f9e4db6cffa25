//! The calls of the SQL functions, and their answers.

use std::time::Duration;

use pawl_lock::{
    BackendError, BackendToken, FencingToken, Instant, Key,
    backend::{
        AbandonRequest, AcquireRequest, AcquireResponse, BusyInfo, FenceResult, HoldGrant, Holder,
        KeyInspection, Mark, NewMark, ReleaseRequest, ReleaseResponse, RemoteWaiter,
    },
    lease::{LockMode, QueueOrder},
};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};
use tokio_postgres::types::Type;

use super::{
    config::PostgresMode,
    connection::{Connection, Param},
    errors::Failure,
    held::Heartbeat,
    key::{read_owner, stored, stored_owner},
};

/// A statement. The files in `schema/` describe its parameters and its answer.
#[derive(Clone, Copy)]
pub(super) enum Call {
    Acquire,
    /// For an attempt whose key is probably not free, or concerns others.
    AcquireAny,
    AcquireAll,
    Release,
    ReleaseAll,
    ReleaseAndAcquire,
    Rest,
    Mark,
    Abandon,
    Beat,
    Renew,
    Fence,
    Inspect,
    Show,
    AllowTtl,
    Purge,
}

impl Call {
    pub(super) const COUNT: usize = Self::Purge as usize + 1;

    /// The expression that it selects, and the condition that sets how it commits.
    pub(super) fn sql(self, mode: PostgresMode) -> (String, String) {
        const FREE: &str = "$1, $2, $3::uuid, $4, $5, $6, $7, $8";
        let any = format!("acquire_any({FREE}, $9, $10, $11, $12, $13)");
        let is_row = mode == PostgresMode::Row;
        // A crash that loses a release keeps the key locked until the hold expires, which the quiet time of the next epoch includes.
        // An abandonment is durable, because the call that it refuses may arrive after a crash.
        let (call, is_durable) = match self {
            Self::Acquire => (&*format!("acquire_free({FREE}), \"pawl\".{any}"), is_row),
            Self::AcquireAny => (&*any, is_row),
            Self::AcquireAll => ("acquire_locks($1, $2::json, $3, $4)", is_row),
            Self::Release => ("release_lock($1, $2, $3::uuid)", false),
            Self::ReleaseAll => ("release_locks($1, $2::json)", false),
            Self::ReleaseAndAcquire => (
                &*format!("release_and_acquire({FREE}, $9, $10, $11, $12, $13, $14::uuid)"),
                is_row,
            ),
            Self::Rest => ("rest_lock($1, $2, $3::uuid, $4)", false),
            Self::Mark => ("mark_run($1, $2, $3::uuid, $4, $5)", true),
            Self::Abandon => ("abandon_lock($1, $2, $3::uuid, $4)", true),
            Self::Beat => ("beat($1, $2, $3)", is_row),
            Self::Renew => ("renew_locks($1, $2::json, $3)", is_row),
            Self::Fence => ("fence($1, $2, $3)", true),
            Self::Inspect => ("inspect($1, $2)", false),
            Self::Show => ("show_holds($1, $2::json)", false),
            Self::AllowTtl => ("allow_ttl($1, $2)", false),
            Self::Purge => ("purge($1)", false),
        };
        (
            format!("coalesce(\"pawl\".{call})"),
            format!("\"pawl\".commit_as({is_durable})"),
        )
    }
}

/// A request for a hold, and the latest instant at which it may be granted.
///
/// The instant is set before the request waits for anything, such as a connection. The tombstone of an abandoned attempt lasts longer.
/// So a call that is sent late, for example by a process that was suspended, is refused.
#[derive(Clone)]
pub(super) struct Timed {
    pub(super) request: AcquireRequest,
    pub(super) not_after: Instant,
}

impl Timed {
    pub(super) fn new(request: &AcquireRequest, now: Instant) -> Self {
        Self {
            request: request.clone(),
            not_after: now.saturating_add(request.ttl.as_duration()),
        }
    }

    /// Whether `acquire_free` may grant it.
    pub(super) fn is_first_exclusive(&self) -> bool {
        let has_asked = self
            .request
            .queue_entry
            .is_some_and(|place| place.sequence > 0);
        self.request.mode == LockMode::Exclusive && !has_asked
    }
}

/// The answer to an acquire or a renewal.
#[derive(Deserialize)]
pub(super) struct Verdict {
    pub(super) error: Option<Refused>,
    token: Option<u64>,
    /// The token before it; 0 if there was none.
    before: Option<u64>,
    pub(super) heartbeat: Option<Heartbeat>,
    /// Whether the oldest waiter wants a shared hold, and its age in milliseconds.
    wanted: Option<(bool, u64)>,
    holder: Option<ShownHolder>,
    ahead: Option<u32>,
    retry_ms: Option<u64>,
    now_us: Option<i64>,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Refused {
    Late,
    Collision,
    Locked,
    Ended,
}

/// The arguments of the SQL function `holder`.
#[derive(Deserialize)]
struct ShownHolder(String, bool, u64, u64, u64, bool);

impl Verdict {
    pub(super) fn token(&self) -> Result<Option<BackendToken>, Failure> {
        let token = self.token.map(BackendToken::try_new).transpose();
        token.map_err(|_| Failure::Protocol("a token"))
    }

    pub(super) fn wanted(&self) -> Option<RemoteWaiter> {
        self.wanted.map(|(is_shared, age)| RemoteWaiter {
            mode: mode(is_shared),
            age: Duration::from_millis(age),
        })
    }

    fn acquired(self, session: u64) -> Result<AcquireResponse, Failure> {
        Ok(match (self.error, self.token()?) {
            (Some(Refused::Collision), _) => return Err(Failure::Collision),
            (Some(_), _) => return Err(Failure::Late),
            (None, Some(token)) => AcquireResponse::Granted(HoldGrant {
                token,
                previous: self
                    .before
                    .and_then(|token| BackendToken::try_new(token).ok()),
                session,
                valid_for: None,
                wanted: self.wanted(),
            }),
            (None, None) => AcquireResponse::Busy(BusyInfo {
                holder: self.holder.map(ShownHolder::read).transpose()?,
                ahead: self.ahead,
                retry_in: self.retry_ms.map(Duration::from_millis),
                is_overdue: false,
            }),
        })
    }
}

impl ShownHolder {
    fn read(self) -> Result<Holder, Failure> {
        let Self(owner, is_shared, token, held_ms, left_ms, may_be_idle) = self;
        Ok(Holder {
            owner: read_owner(&owner).ok_or(Failure::Protocol("an owner"))?,
            mode: mode(is_shared),
            token: BackendToken::try_new(token).ok(),
            held_for: Some(Duration::from_millis(held_ms)),
            expires_in: Some(Duration::from_millis(left_ms)),
            may_be_idle,
        })
    }
}

impl Connection {
    pub(super) async fn acquire(&self, attempt: &Timed) -> Result<AcquireResponse, BackendError> {
        let call = if attempt.is_first_exclusive() {
            Call::Acquire
        } else {
            Call::AcquireAny
        };
        let sent = self.common.now();
        let verdict = self.request_hold(call, attempt, None).await?;
        self.acquired(verdict, sent)
    }

    /// Requests exclusive holds of free keys. Those without an answer must be requested alone.
    pub(super) async fn acquire_all(
        &self,
        attempts: &[Timed],
    ) -> Result<Vec<Option<AcquireResponse>>, BackendError> {
        let requests = attempts.iter().map(|Timed { request, .. }| {
            json!({
                "key": stored(&request.key), "hold": request.hold.to_string(), "ttl_ms": request.ttl.as_millis(),
                "idle": request.may_idle, "owner": stored_owner(&request.owner),
            })
        });
        // That of the first attempt to end. If it is too late, all are requested alone, and only that one is refused.
        let first = attempts.iter().map(|attempt| attempt.not_after).min();
        let not_after = first.map_or(0, |first| self.server_clock.at(first));
        let more: [Param<'_>; 2] = [(&self.channel, Type::TEXT), (&not_after, Type::INT8)];
        let (sent, requests) = (self.common.now(), requests.collect());
        let verdicts: Vec<Option<Verdict>> =
            self.for_all(Call::AcquireAll, &requests, &more).await?;
        let read = |verdict: Option<_>| {
            verdict
                .map(|verdict| self.acquired(verdict, sent))
                .transpose()
        };
        verdicts.into_iter().map(read).collect()
    }

    /// Releases a hold, and makes the next attempt for the same key in the same step.
    pub(super) async fn release(
        &self,
        request: &ReleaseRequest,
        next: Option<&Timed>,
    ) -> Result<ReleaseResponse, BackendError> {
        let (sent, hold) = (self.common.now(), request.hold.to_string());
        let Some(next) = next else {
            let more: [Param<'_>; 2] = [
                (&hold, Type::TEXT),
                (&millis(request.remaining_min_hold), Type::INT8),
            ];
            let (call, more) = if request.remaining_min_hold.is_zero() {
                (Call::Release, &more[..1])
            } else {
                (Call::Rest, &more[..])
            };
            let was_owner = self.for_key(call, &request.key, more).await?;
            return Ok(ReleaseResponse {
                was_owner,
                next: None,
            });
        };
        let both = self.request_hold(Call::ReleaseAndAcquire, next, Some(&hold));
        let (was_owner, verdict) = both.await?;
        let next = Some(self.acquired(verdict, sent)?);
        Ok(ReleaseResponse { was_owner, next })
    }

    /// Releases exclusive holds. Those without an answer must be released alone.
    pub(super) async fn release_all(
        &self,
        requests: &[ReleaseRequest],
    ) -> Result<Vec<Option<bool>>, BackendError> {
        let requests = requests
            .iter()
            .map(|request| json!({"key": stored(&request.key), "hold": request.hold.to_string()}));
        let requests = requests.collect();
        self.for_all(Call::ReleaseAll, &requests, &[]).await
    }

    pub(super) async fn abandon(&self, request: &AbandonRequest) -> Result<(), BackendError> {
        let (hold, ttl) = (request.hold.to_string(), i64::from(request.ttl.as_millis()));
        let more: [Param<'_>; 2] = [(&hold, Type::TEXT), (&ttl, Type::INT8)];
        self.for_key(Call::Abandon, &request.key, &more).await
    }

    pub(super) async fn fence(
        &self,
        key: &Key,
        token: FencingToken,
    ) -> Result<FenceResult, BackendError> {
        let shown = token.get().cast_signed();
        let more: [Param<'_>; 1] = [(&shown, Type::INT8)];
        match FencingToken::try_new(self.for_key(Call::Fence, key, &more).await?) {
            Ok(highest) if highest == token => Ok(FenceResult::Newest),
            Ok(highest) => Ok(FenceResult::Stale { highest }),
            Err(_) => Err(self.common.fail(Failure::Protocol("a fence's token"))),
        }
    }

    pub(super) async fn mark(
        &self,
        key: &Key,
        new: Option<NewMark>,
    ) -> Result<Option<Mark>, BackendError> {
        let more: [Param<'_>; 3] = [
            (&new.map(|new| new.hold.to_string()), Type::TEXT),
            (&new.map(|new| new.token.get().cast_signed()), Type::INT8),
            (&new.map(|new| millis(new.keep)), Type::INT8),
        ];
        let Some((token, age)): Option<(u64, u64)> = self.for_key(Call::Mark, key, &more).await?
        else {
            return Ok(None);
        };
        let token = FencingToken::try_new(token);
        Ok(Some(Mark {
            token: token.map_err(|_| self.common.fail(Failure::Protocol("a mark's token")))?,
            age: Duration::from_millis(age),
        }))
    }

    pub(super) async fn inspect(&self, key: &Key) -> Result<KeyInspection, BackendError> {
        let (waiters, holders): (u32, Vec<_>) = self.for_key(Call::Inspect, key, &[]).await?;
        let holders: Result<_, _> = holders.into_iter().map(ShownHolder::read).collect();
        let holders = holders.map_err(|failure| self.common.fail(failure))?;
        Ok(KeyInspection { holders, waiters })
    }

    /// Makes a call whose first parameters are the scope and requests for several keys.
    pub(super) async fn for_all<T: DeserializeOwned>(
        &self,
        call: Call,
        requests: &Value,
        more: &[Param<'_>],
    ) -> Result<T, BackendError> {
        self.in_scope(call, &requests.to_string(), more).await
    }

    /// Makes a call whose first parameters are the scope and a key.
    async fn for_key<T: DeserializeOwned>(
        &self,
        call: Call,
        key: &Key,
        more: &[Param<'_>],
    ) -> Result<T, BackendError> {
        self.in_scope(call, &stored(key), more).await
    }

    async fn in_scope<T: DeserializeOwned>(
        &self,
        call: Call,
        second: &str,
        more: &[Param<'_>],
    ) -> Result<T, BackendError> {
        let scope = self.common.config.scope.as_str();
        let first: [Param<'_>; 2] = [(&scope, Type::TEXT), (&second, Type::TEXT)];
        self.call(call, &[&first, more].concat()).await
    }

    /// Sends an acquire, alone or after the release of another hold.
    async fn request_hold<T: DeserializeOwned>(
        &self,
        call: Call,
        Timed { request, not_after }: &Timed,
        released: Option<&str>,
    ) -> Result<T, BackendError> {
        let all: [Param<'_>; 12] = [
            (&request.hold.to_string(), Type::TEXT),
            (&i64::from(request.ttl.as_millis()), Type::INT8),
            (&request.may_idle, Type::BOOL),
            (&stored_owner(&request.owner), Type::TEXT),
            (&self.channel, Type::TEXT),
            (&self.server_clock.at(*not_after), Type::INT8),
            (&(request.mode == LockMode::Shared), Type::BOOL),
            (&(request.order == QueueOrder::Fifo), Type::BOOL),
            (
                &request.queue_entry.map(|place| millis(place.age)),
                Type::INT8,
            ),
            (
                &request.queue_entry.map(|place| millis(place.ttl)),
                Type::INT8,
            ),
            (&millis(request.lock_delay), Type::INT8),
            (&released, Type::TEXT),
        ];
        let used = &all[..all.len() - usize::from(released.is_none())];
        self.for_key(call, &request.key, used).await
    }

    fn acquired(&self, verdict: Verdict, sent: Instant) -> Result<AcquireResponse, BackendError> {
        if let Some(server_us) = verdict.now_us {
            self.server_clock.hear(server_us, sent);
        }
        let acquired = verdict.acquired(self.number);
        acquired.map_err(|failure| self.common.fail(failure))
    }
}

fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

const fn mode(is_shared: bool) -> LockMode {
    if is_shared {
        LockMode::Shared
    } else {
        LockMode::Exclusive
    }
}
