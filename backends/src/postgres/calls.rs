//! Builds the calls to the SQL functions, and parses their responses.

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

/// A call to one of the SQL functions. The files in `schema/` document the parameters and
/// responses.
#[derive(Clone, Copy)]
pub(super) enum Call {
    /// Tries the fast path for an uncontended key, and falls back to the general function.
    Acquire,
    /// Skips the fast path, for an attempt whose key is probably held or contended.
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
    /// The number of variants. `Purge` must remain the last one.
    pub(super) const COUNT: usize = Self::Purge as usize + 1;

    /// Returns the expression to select, and the `WHERE` condition that sets whether the
    /// transaction commits durably.
    pub(super) fn sql(self, mode: PostgresMode) -> (String, String) {
        const FREE: &str = "$1, $2, $3::uuid, $4, $5, $6, $7, $8";
        let acquire_any = format!("acquire_any({FREE}, $9, $10, $11, $12, $13)");
        let is_row_mode = mode == PostgresMode::Row;

        // A release does not have to be durable. If a crash loses it, the key stays locked until
        // the hold expires, which is within the recovery pause of the next epoch. Abandoning an
        // attempt must be durable, because the call that its tombstone rejects may arrive after a
        // crash.
        let (call, is_durable) = match self {
            Self::Acquire => (
                &*format!("acquire_free({FREE}), \"pawl\".{acquire_any}"),
                is_row_mode,
            ),
            Self::AcquireAny => (&*acquire_any, is_row_mode),
            Self::AcquireAll => ("acquire_locks($1, $2::json, $3, $4)", is_row_mode),
            Self::Release => ("release_lock($1, $2, $3::uuid)", false),
            Self::ReleaseAll => ("release_locks($1, $2::json)", false),
            Self::ReleaseAndAcquire => (
                &*format!("release_and_acquire({FREE}, $9, $10, $11, $12, $13, $14::uuid)"),
                is_row_mode,
            ),
            Self::Rest => ("rest_lock($1, $2, $3::uuid, $4)", false),
            Self::Mark => ("mark_run($1, $2, $3::uuid, $4, $5)", true),
            Self::Abandon => ("abandon_lock($1, $2, $3::uuid, $4)", true),
            Self::Beat => ("beat($1, $2, $3)", is_row_mode),
            Self::Renew => ("renew_locks($1, $2::json, $3)", is_row_mode),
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

/// An acquire request, together with the latest instant at which it may be granted.
///
/// That instant is fixed before the request waits for anything, such as a connection, and the
/// tombstone of an abandoned attempt outlasts it. The server therefore rejects a call that is sent
/// late, for example by a process that was suspended.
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

    /// Returns whether this is the first request of an exclusive attempt. Only such a request may
    /// take the fast path, the SQL function `acquire_free`.
    pub(super) fn is_first_exclusive(&self) -> bool {
        let is_follow_up = self
            .request
            .queue_entry
            .is_some_and(|entry| entry.sequence > 0);
        self.request.mode == LockMode::Exclusive && !is_follow_up
    }
}

/// The server's response to an acquire or a renewal.
#[derive(Deserialize)]
pub(super) struct Verdict {
    pub(super) error: Option<Refused>,
    token: Option<u64>,
    /// The token of the key's previous grant, or 0 if there was none.
    before: Option<u64>,
    /// The heartbeat that the hold is attached to after a renewal.
    pub(super) heartbeat: Option<Heartbeat>,
    /// The oldest waiter that the hold blocks, as `(is_shared, age_ms)`.
    wanted: Option<(bool, u64)>,
    holder: Option<ShownHolder>,
    /// The number of queue entries ahead of this attempt.
    ahead: Option<u32>,
    retry_ms: Option<u64>,
    /// The server's clock during the call, in microseconds since the Unix epoch.
    now_us: Option<i64>,
}

/// Why the server rejected an acquire or a renewal.
#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Refused {
    /// The acquire arrived after its deadline, or after its attempt was abandoned.
    Late,
    /// Another key has the same hash.
    Collision,
    /// Another transaction has locked a row that the renewal must update.
    Locked,
    /// The hold to renew has expired or no longer exists.
    Ended,
}

/// A holder as the SQL function `holder` encodes it: `(owner, is_shared, token, held_ms,
/// remaining_ms, may_be_idle)`.
#[derive(Deserialize)]
struct ShownHolder(String, bool, u64, u64, u64, bool);

impl Verdict {
    pub(super) fn token(&self) -> Result<Option<BackendToken>, Failure> {
        let token = self.token.map(BackendToken::try_new).transpose();
        token.map_err(|_| Failure::Protocol("a token"))
    }

    pub(super) fn wanted(&self) -> Option<RemoteWaiter> {
        self.wanted.map(|(is_shared, age_ms)| RemoteWaiter {
            mode: mode(is_shared),
            age: Duration::from_millis(age_ms),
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
        let Self(owner, is_shared, token, held_ms, remaining_ms, may_be_idle) = self;
        Ok(Holder {
            owner: read_owner(&owner).ok_or(Failure::Protocol("an owner"))?,
            mode: mode(is_shared),
            token: BackendToken::try_new(token).ok(),
            held_for: Some(Duration::from_millis(held_ms)),
            expires_in: Some(Duration::from_millis(remaining_ms)),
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

        let sent_at = self.common.now();
        let response = self.request_hold(call, attempt, None).await?;
        self.acquired(response, sent_at)
    }

    /// Requests exclusive holds of several free keys in one statement. An attempt whose response is
    /// `None` must be sent again individually.
    pub(super) async fn acquire_all(
        &self,
        attempts: &[Timed],
    ) -> Result<Vec<Option<AcquireResponse>>, BackendError> {
        let requests = attempts.iter().map(|Timed { request, .. }| {
            json!({
                "key": stored(&request.key),
                "hold": request.hold.to_string(),
                "ttl_ms": request.ttl.as_millis(),
                "idle": request.may_idle,
                "owner": stored_owner(&request.owner),
            })
        });

        // Use the batch's earliest deadline. If it has passed, all attempts are retried
        // individually, and only the late ones are rejected.
        let earliest = attempts.iter().map(|attempt| attempt.not_after).min();
        let not_after = earliest.map_or(0, |earliest| self.server_clock.at(earliest));
        let extra_params: [Param<'_>; 2] = [(&self.channel, Type::TEXT), (&not_after, Type::INT8)];

        let sent_at = self.common.now();
        let requests = requests.collect();
        let responses: Vec<Option<Verdict>> = self
            .for_all(Call::AcquireAll, &requests, &extra_params)
            .await?;

        let parse = |response: Option<_>| {
            response
                .map(|response| self.acquired(response, sent_at))
                .transpose()
        };
        responses.into_iter().map(parse).collect()
    }

    /// Releases a hold. If `next` is given, that acquire of the same key is part of the same
    /// statement.
    pub(super) async fn release(
        &self,
        request: &ReleaseRequest,
        next: Option<&Timed>,
    ) -> Result<ReleaseResponse, BackendError> {
        let sent_at = self.common.now();
        let hold = request.hold.to_string();

        let Some(next) = next else {
            let extra_params: [Param<'_>; 2] = [
                (&hold, Type::TEXT),
                (&millis(request.remaining_min_hold), Type::INT8),
            ];
            let (call, extra_params) = if request.remaining_min_hold.is_zero() {
                (Call::Release, &extra_params[..1])
            } else {
                (Call::Rest, &extra_params[..])
            };
            let was_owner = self.for_key(call, &request.key, extra_params).await?;
            return Ok(ReleaseResponse {
                was_owner,
                next: None,
            });
        };

        let (was_owner, response) = self
            .request_hold(Call::ReleaseAndAcquire, next, Some(&hold))
            .await?;

        let next = Some(self.acquired(response, sent_at)?);
        Ok(ReleaseResponse { was_owner, next })
    }

    /// Releases several exclusive holds in one statement, and returns for each whether it was still
    /// valid. A hold whose result is `None` must be released individually.
    pub(super) async fn release_all(
        &self,
        requests: &[ReleaseRequest],
    ) -> Result<Vec<Option<bool>>, BackendError> {
        let requests = requests
            .iter()
            .map(|request| json!({"key": stored(&request.key), "hold": request.hold.to_string()}))
            .collect();
        self.for_all(Call::ReleaseAll, &requests, &[]).await
    }

    pub(super) async fn abandon(&self, request: &AbandonRequest) -> Result<(), BackendError> {
        let hold = request.hold.to_string();
        let ttl_ms = i64::from(request.ttl.as_millis());
        let extra_params: [Param<'_>; 2] = [(&hold, Type::TEXT), (&ttl_ms, Type::INT8)];
        self.for_key(Call::Abandon, &request.key, &extra_params)
            .await
    }

    pub(super) async fn fence(
        &self,
        key: &Key,
        token: FencingToken,
    ) -> Result<FenceResult, BackendError> {
        let presented = token.get().cast_signed();
        let extra_params: [Param<'_>; 1] = [(&presented, Type::INT8)];

        match FencingToken::try_new(self.for_key(Call::Fence, key, &extra_params).await?) {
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
        let extra_params: [Param<'_>; 3] = [
            (&new.map(|new| new.hold.to_string()), Type::TEXT),
            (&new.map(|new| new.token.get().cast_signed()), Type::INT8),
            (&new.map(|new| millis(new.keep)), Type::INT8),
        ];
        let Some((token, age_ms)): Option<(u64, u64)> =
            self.for_key(Call::Mark, key, &extra_params).await?
        else {
            return Ok(None);
        };

        let token = FencingToken::try_new(token);
        Ok(Some(Mark {
            token: token.map_err(|_| self.common.fail(Failure::Protocol("a mark's token")))?,
            age: Duration::from_millis(age_ms),
        }))
    }

    pub(super) async fn inspect(&self, key: &Key) -> Result<KeyInspection, BackendError> {
        let (waiters, holders): (u32, Vec<_>) = self.for_key(Call::Inspect, key, &[]).await?;

        let holders: Result<_, _> = holders.into_iter().map(ShownHolder::read).collect();
        let holders = holders.map_err(|error| self.common.fail(error))?;
        Ok(KeyInspection { holders, waiters })
    }

    /// Calls a function whose first two parameters are the scope and a JSON array of requests.
    pub(super) async fn for_all<T: DeserializeOwned>(
        &self,
        call: Call,
        requests: &Value,
        extra_params: &[Param<'_>],
    ) -> Result<T, BackendError> {
        self.in_scope(call, &requests.to_string(), extra_params)
            .await
    }

    /// Calls a function whose first two parameters are the scope and a key.
    async fn for_key<T: DeserializeOwned>(
        &self,
        call: Call,
        key: &Key,
        extra_params: &[Param<'_>],
    ) -> Result<T, BackendError> {
        self.in_scope(call, &stored(key), extra_params).await
    }

    /// Calls a function whose first two parameters are the scope and `target`, which is an encoded
    /// key or a batch of requests.
    async fn in_scope<T: DeserializeOwned>(
        &self,
        call: Call,
        target: &str,
        extra_params: &[Param<'_>],
    ) -> Result<T, BackendError> {
        let scope = self.common.config.scope.as_str();
        let leading_params: [Param<'_>; 2] = [(&scope, Type::TEXT), (&target, Type::TEXT)];
        self.call(call, &[&leading_params, extra_params].concat())
            .await
    }

    /// Sends an acquire. `released` is the hold that [`SqlCall::ReleaseAndAcquire`] releases first,
    /// and must be `None` for the other calls.
    async fn request_hold<T: DeserializeOwned>(
        &self,
        call: Call,
        Timed { request, not_after }: &Timed,
        released: Option<&str>,
    ) -> Result<T, BackendError> {
        let all_params: [Param<'_>; 12] = [
            (&request.hold.to_string(), Type::TEXT),
            (&i64::from(request.ttl.as_millis()), Type::INT8),
            (&request.may_idle, Type::BOOL),
            (&stored_owner(&request.owner), Type::TEXT),
            (&self.channel, Type::TEXT),
            (&self.server_clock.at(*not_after), Type::INT8),
            (&(request.mode == LockMode::Shared), Type::BOOL),
            (&(request.order == QueueOrder::Fifo), Type::BOOL),
            (
                &request.queue_entry.map(|entry| millis(entry.age)),
                Type::INT8,
            ),
            (
                &request.queue_entry.map(|entry| millis(entry.ttl)),
                Type::INT8,
            ),
            (&millis(request.lock_delay), Type::INT8),
            (&released, Type::TEXT),
        ];

        // The last parameter exists only if there is a hold to release.
        let params = &all_params[..all_params.len() - usize::from(released.is_none())];
        self.for_key(call, &request.key, params).await
    }

    /// Updates the estimate of the server's clock from a response, and converts the response.
    fn acquired(
        &self,
        response: Verdict,
        sent_at: Instant,
    ) -> Result<AcquireResponse, BackendError> {
        if let Some(server_us) = response.now_us {
            self.server_clock.hear(server_us, sent_at);
        }

        response
            .acquired(self.number)
            .map_err(|error| self.common.fail(error))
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
