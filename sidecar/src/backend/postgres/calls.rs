//! The calls of the SQL functions, and their answers.

use std::time::Duration;

use pawl_lock::{
    BackendToken, FencingToken, Instant, Key,
    backend::{
        AbandonRequest, AcquireRequest, Acquired, Busy, FenceVerdict, Granted, Holder, Inspection,
        ReleaseRequest, Released, RenewRequest, Renewed, Wanted,
    },
    lease::{Mode, Order},
};
use tokio_postgres::{
    Row,
    types::{FromSqlOwned, Type},
};

use super::{
    config::SchemaName,
    connection::{Live, Param},
    errors::Failure,
    key::{read_owner, stored, stored_owner},
};

mod groups;

/// The SQL statements for one schema.
pub(super) struct Calls {
    acquire: Direct,
    /// For an attempt that has asked before, so that the key is probably not free or concerns others.
    acquire_again: String,
    acquire_all: String,
    renew: String,
    renew_all: String,
    release: Direct,
    release_all: String,
    release_next: String,
    abandon: String,
    fence: String,
    inspect: String,
    pub(super) unlock_unused: String,
    pub(super) open_connection: String,
    pub(super) end_session: String,
    pub(super) allow_ttl: String,
    pub(super) purge: String,
}

/// The statements of a call: for a connection of the sidecar's own, whose settings the function relies on, and for one behind a
/// pooler.
struct Direct {
    direct: String,
    pooled: String,
}

impl Direct {
    fn over(&self, live: &Live) -> &str {
        if live.is_pooled {
            &self.pooled
        } else {
            &self.direct
        }
    }
}

/// The parameters that all calls of a backend share.
#[derive(Clone, Copy)]
pub(super) struct Caller<'a> {
    pub(super) live: &'a Live,
    pub(super) scope: &'a str,
    pub(super) channel: &'a str,
}

/// A request for a hold, and the latest instant at which it may be granted.
///
/// The instant is set before the request waits for anything, such as a connection. The tombstone of an abandoned attempt lasts longer.
/// So a call that is sent late, for example by a process that was suspended, is refused.
#[derive(Clone)]
pub(super) struct Attempt {
    pub(super) request: AcquireRequest,
    pub(super) not_after: Instant,
}

impl Attempt {
    pub(super) fn new(request: &AcquireRequest, now: Instant) -> Self {
        Self {
            request: request.clone(),
            not_after: now.saturating_add(request.ttl.as_duration()),
        }
    }
}

/// An answer, or the fact that another session than the caller's got the call.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Answer<T> {
    Good(T),
    Moved,
}

impl Calls {
    pub(super) fn new(schema: &SchemaName) -> Self {
        let of = |call: &str| format!("SELECT * FROM {}.{call}", schema.quoted());
        let rest = "$4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14::uuid";
        Self {
            acquire: Direct {
                direct: of(&format!("acquire_direct($1, $2, $3::uuid, {rest})")),
                pooled: of(&format!("acquire_lock($1, $2, $3::uuid, {rest})")),
            },
            acquire_again: of(&format!("acquire_any($1, $2, $3::uuid, {rest})")),
            acquire_all: of("acquire_locks($1, $2, $3::uuid[], $4, $5, $6, $7, $8, $9::uuid)"),
            renew: of("renew_lock($1, $2, $3::uuid, $4, $5, $6, $7::uuid, $8)"),
            renew_all: of("renew_locks($1, $2, $3::uuid[], $4, $5, $6::uuid)"),
            release: Direct {
                direct: format!(
                    "SELECT {}.release_direct($1, $2, $3::uuid, $4::uuid) AS was_owner",
                    schema.quoted()
                ),
                pooled: of("release_lock($1, $2, $3::uuid, $4::uuid)"),
            },
            release_all: of("release_locks($1, $2, $3::uuid[], $4::uuid)"),
            release_next: of(&format!(
                "release_and_acquire($1, $2, $15::uuid, $3::uuid, {rest})"
            )),
            abandon: of("abandon_lock($1, $2, $3::uuid, $4, $5::uuid)"),
            fence: of("fence($1, $2, $3)"),
            inspect: of("inspect($1, $2)"),
            unlock_unused: of("unlock_unused($1, $2, $3::uuid)"),
            open_connection: of("open_connection($1::uuid, $2, $3)"),
            end_session: of("end_session($1::uuid)"),
            allow_ttl: of("allow_ttl($1)"),
            purge: of("purge($1)"),
        }
    }

    pub(super) async fn acquire(
        &self,
        caller: Caller<'_>,
        attempt: &Attempt,
    ) -> Result<Answer<Acquired>, Failure> {
        let place = attempt.request.place;
        let sql = if place.is_some_and(|place| place.request > 0) && !caller.live.is_pooled {
            &self.acquire_again
        } else {
            self.acquire.over(caller.live)
        };
        let row = ask(caller, sql, attempt, None).await?;
        read_acquired(caller, &row)
    }

    /// Releases a hold, and makes the next attempt for the same key in the same step.
    pub(super) async fn release_next(
        &self,
        caller: Caller<'_>,
        request: &ReleaseRequest,
        next: &Attempt,
    ) -> Result<Answer<Released>, Failure> {
        let released = request.hold.to_string();
        let row = ask(caller, &self.release_next, next, Some(&released)).await?;
        Ok(match read_acquired(caller, &row)? {
            Answer::Moved => Answer::Moved,
            Answer::Good(next) => Answer::Good(Released {
                was_owner: get(&row, "was_owner")?,
                next: Some(next),
            }),
        })
    }

    pub(super) async fn release(
        &self,
        caller: Caller<'_>,
        request: &ReleaseRequest,
    ) -> Result<Answer<Released>, Failure> {
        let row = caller
            .live
            .call(
                self.release.over(caller.live),
                &[
                    (&caller.scope, Type::TEXT),
                    (&stored(&request.key), Type::TEXT),
                    (&request.hold.to_string(), Type::TEXT),
                    (&caller.session(), Type::TEXT),
                ],
            )
            .await?;
        Ok(match get(&row, "was_owner")? {
            Some(was_owner) => Answer::Good(Released {
                was_owner,
                next: None,
            }),
            None => Answer::Moved,
        })
    }

    pub(super) async fn renew(
        &self,
        caller: Caller<'_>,
        request: &RenewRequest,
    ) -> Result<Answer<Renewed>, Failure> {
        let row = caller
            .live
            .call(
                &self.renew,
                &[
                    (&caller.scope, Type::TEXT),
                    (&stored(&request.key), Type::TEXT),
                    (&request.hold.to_string(), Type::TEXT),
                    (&is_shared(request.mode), Type::BOOL),
                    (&i64::from(request.ttl.as_millis()), Type::INT8),
                    (&stored_owner(&request.owner), Type::TEXT),
                    (&caller.session(), Type::TEXT),
                    (&request.is_token_wanted, Type::BOOL),
                ],
            )
            .await?;
        match status(&row)?.as_str() {
            "extended" => Ok(Answer::Good(Renewed::Extended {
                token: get::<Option<i64>>(&row, "granted_token")?
                    .map(read_token)
                    .transpose()?,
                wanted: read_wanted(&row)?,
                valid_for: None,
            })),
            "ended" => Ok(Answer::Good(Renewed::NotOwner)),
            other => refused(other),
        }
    }

    pub(super) async fn abandon(
        &self,
        caller: Caller<'_>,
        request: &AbandonRequest,
    ) -> Result<Answer<()>, Failure> {
        let row = caller
            .live
            .call(
                &self.abandon,
                &[
                    (&caller.scope, Type::TEXT),
                    (&stored(&request.key), Type::TEXT),
                    (&request.hold.to_string(), Type::TEXT),
                    (&i64::from(request.ttl.as_millis()), Type::INT8),
                    (&caller.session(), Type::TEXT),
                ],
            )
            .await?;
        match status(&row)?.as_str() {
            "settled" => Ok(Answer::Good(())),
            other => refused(other),
        }
    }

    pub(super) async fn fence(
        &self,
        caller: Caller<'_>,
        key: &Key,
        token: FencingToken,
    ) -> Result<FenceVerdict, Failure> {
        let shown = i64::try_from(token.get()).map_err(|_| Failure::Protocol("a token"))?;
        let row = caller
            .live
            .call(
                &self.fence,
                &[
                    (&caller.scope, Type::TEXT),
                    (&stored(key), Type::TEXT),
                    (&shown, Type::INT8),
                ],
            )
            .await?;
        let highest: i64 = get(&row, "highest")?;
        if highest == shown {
            return Ok(FenceVerdict::Newest);
        }
        u64::try_from(highest)
            .ok()
            .and_then(|highest| FencingToken::try_new(highest).ok())
            .map(|highest| FenceVerdict::Stale { highest })
            .ok_or(Failure::Protocol("a fence's token"))
    }

    pub(super) async fn inspect(
        &self,
        caller: Caller<'_>,
        key: &Key,
    ) -> Result<Inspection, Failure> {
        let rows = caller
            .live
            .rows(
                &self.inspect,
                &[(&caller.scope, Type::TEXT), (&stored(key), Type::TEXT)],
            )
            .await?;
        let mut inspection = Inspection::default();
        for row in &rows {
            let waiting: i64 = get(row, "waiting")?;
            inspection.waiters = u32::try_from(waiting).unwrap_or(u32::MAX);
            inspection.holders.extend(read_holder(row)?);
        }
        Ok(inspection)
    }
}

impl Caller<'_> {
    fn session(&self) -> Option<&str> {
        self.live
            .session
            .as_ref()
            .map(|session| session.id.as_str())
    }

    fn session_number(&self) -> u64 {
        let session = self.live.session.as_ref();
        session.map_or(0, |session| session.number)
    }
}

/// Sends an acquire, alone or after the release of another hold.
async fn ask(
    caller: Caller<'_>,
    sql: &str,
    Attempt { request, not_after }: &Attempt,
    released: Option<&String>,
) -> Result<Row, Failure> {
    let ttl = i64::from(request.ttl.as_millis());
    let hold = request.hold.to_string();
    let is_shared = is_shared(request.mode);
    let is_fifo = request.order == Order::Fifo;
    let age = request.place.map(|place| millis(place.age));
    let keep = request.place.map(|place| millis(place.keep));
    let delay = millis(request.lock_delay);
    let not_after = caller.live.server_clock.at(*not_after);
    let key = stored(&request.key);
    let owner = stored_owner(&request.owner);
    let session = caller.session();
    let mut params: Vec<Param<'_>> = vec![
        (&caller.scope, Type::TEXT),
        (&key, Type::TEXT),
        (&hold, Type::TEXT),
        (&is_shared, Type::BOOL),
        (&ttl, Type::INT8),
        (&is_fifo, Type::BOOL),
        (&age, Type::INT8),
        (&keep, Type::INT8),
        (&request.may_idle, Type::BOOL),
        (&delay, Type::INT8),
        (&owner, Type::TEXT),
        (&caller.channel, Type::TEXT),
        (&not_after, Type::INT8),
        (&session, Type::TEXT),
    ];
    if let Some(released) = released {
        params.push((released, Type::TEXT));
    }
    let sent = caller.live.clock.now();
    let row = caller.live.call(sql, &params).await?;
    if let Some(server_us) = get(&row, "server_us")? {
        caller.live.server_clock.hear(server_us, sent);
    }
    Ok(row)
}

fn read_acquired(caller: Caller<'_>, row: &Row) -> Result<Answer<Acquired>, Failure> {
    match status(row)?.as_str() {
        "granted" => Ok(Answer::Good(Acquired::Granted(Granted {
            token: read_token(get(row, "granted_token")?)?,
            previous: None,
            session: caller.session_number(),
            valid_for: None,
            wanted: read_wanted(row)?,
        }))),
        "busy" => {
            let ahead: i64 = get(row, "places_ahead")?;
            Ok(Answer::Good(Acquired::Busy(Busy {
                holder: read_holder(row)?,
                ahead: Some(u32::try_from(ahead).unwrap_or(u32::MAX)),
                retry_in: span(get(row, "retry_in_ms")?),
            })))
        }
        other => refused(other),
    }
}

fn read_wanted(row: &Row) -> Result<Option<Wanted>, Failure> {
    let is_shared: Option<bool> = get(row, "wanted_shared")?;
    let age = span(get(row, "wanted_for_ms")?);
    Ok(is_shared.map(|is_shared| Wanted {
        mode: read_mode(is_shared),
        age: age.unwrap_or_default(),
    }))
}

fn read_holder(row: &Row) -> Result<Option<Holder>, Failure> {
    let Some(name) = get::<Option<String>>(row, "holder_name")? else {
        return Ok(None);
    };
    Ok(Some(Holder {
        owner: read_owner(&name).ok_or(Failure::Protocol("an owner"))?,
        mode: read_mode(get(row, "holder_shared")?),
        token: Some(read_token(get(row, "holder_token")?)?),
        held_for: span(get(row, "held_for_ms")?),
        expires_in: span(get(row, "expires_in_ms")?),
        may_be_idle: get(row, "holder_idle")?,
    }))
}

fn read_token(token: i64) -> Result<BackendToken, Failure> {
    u64::try_from(token)
        .ok()
        .and_then(|token| BackendToken::try_new(token).ok())
        .ok_or(Failure::Protocol("a token"))
}

fn read_mode(is_shared: bool) -> Mode {
    if is_shared {
        Mode::Shared
    } else {
        Mode::Exclusive
    }
}

fn span(ms: Option<i64>) -> Option<Duration> {
    ms.map(|ms| Duration::from_millis(u64::try_from(ms).unwrap_or(0)))
}

fn status(row: &Row) -> Result<String, Failure> {
    get(row, "status")
}

/// Converts the statuses that every call may return.
fn refused<T>(status: &str) -> Result<Answer<T>, Failure> {
    match status {
        "moved" => Ok(Answer::Moved),
        "late" => Err(Failure::Late),
        "locked" => Err(Failure::Locked),
        "collision" => Err(Failure::Collision),
        _ => Err(Failure::Protocol("a status")),
    }
}

fn get<T: FromSqlOwned>(row: &Row, column: &str) -> Result<T, Failure> {
    Ok(row.try_get(column)?)
}

fn is_shared(mode: Mode) -> bool {
    mode == Mode::Shared
}

fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}
