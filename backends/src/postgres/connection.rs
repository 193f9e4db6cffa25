//! One connection, and how calls use it.

use std::{
    error::Error,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::BytesMut;
use parking_lot::Mutex;
use pawl_lock::{BackendError, backend::BackendEvent};
use serde::de::DeserializeOwned;
use tokio::{sync::oneshot, task::JoinSet};
use tokio_postgres::{
    Client, Row, Statement,
    error::SqlState,
    types::{IsNull, ToSql, Type, to_sql_checked},
};
use tokio_util::sync::CancellationToken;

use super::{
    calls::Call, clock::ServerClock, common::Common, config::PostgresMode, connect::Connected,
    errors::Failure,
};
use crate::connection::manager::OpenConnection;

pub(super) type Connection = OpenConnection<Session>;

/// A connection that is ready for calls.
pub(super) struct Session {
    pub(super) common: Arc<Common>,
    pub(super) client: Arc<Client>,
    /// Its number in mode Advisory, where its end is reported; otherwise 0.
    pub(super) number: u64,
    /// Whether there is a pooler between the sidecar and the server.
    pub(super) is_pooled: bool,
    /// The sidecar's channel. A pooler forwards no notifications: there the prefix `-` keeps the server from sending any.
    pub(super) channel: String,
    /// Its share of the server's lock table.
    pub(super) max_locks: usize,
    pub(super) server_clock: ServerClock,
    /// The session's `lock_timeout` in milliseconds, once a call has set it.
    lock_timeout: AtomicU64,
    statements: Mutex<[Option<Statement>; Call::COUNT]>,
    /// Limits calls through a pooler to one at a time.
    ///
    /// If a client disconnects with several calls under way, PgBouncer before 1.21 gives its server connection to the next client
    /// while answers are outstanding, and that client reads them as its own. So there is never a second call, and a cancelled call is
    /// still awaited.
    turn: Arc<tokio::sync::Mutex<()>>,
    /// The driver, and the call through a pooler that is under way.
    tasks: Mutex<JoinSet<()>>,
}

/// Whether a prepared statement is invalid: "cached plan must not change result type", or it was discarded.
fn is_outdated(error: &tokio_postgres::Error) -> bool {
    error.code().is_some_and(|code| {
        [
            &SqlState::FEATURE_NOT_SUPPORTED,
            &SqlState::INVALID_SQL_STATEMENT_NAME,
        ]
        .contains(&code)
    })
}

/// An encoded parameter, which owns its value.
#[derive(Debug)]
struct Encoded(Option<BytesMut>);

impl ToSql for Encoded {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, Box<dyn Error + Sync + Send>> {
        let Some(bytes) = &self.0 else {
            return Ok(IsNull::Yes);
        };
        out.extend_from_slice(bytes);
        Ok(IsNull::No)
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    to_sql_checked!();
}

fn encode((value, r#type): &Param<'_>) -> Result<(Encoded, Type), Failure> {
    let mut bytes = BytesMut::new();
    let is_null = value
        .to_sql_checked(r#type, &mut bytes)
        .map_err(|_| Failure::Protocol("a parameter of another type"))?;
    let value = matches!(is_null, IsNull::No).then_some(bytes);
    Ok((Encoded(value), r#type.clone()))
}

/// A parameter of a call.
pub(super) type Param<'a> = (&'a (dyn ToSql + Sync), Type);

impl Session {
    /// A session that cancels `left` when its connection ends.
    pub(super) fn new(
        common: Arc<Common>,
        Connected { client, mut driver }: Connected,
        left: &CancellationToken,
        is_pooled: bool,
        max_locks: usize,
        server_clock: ServerClock,
    ) -> Self {
        let (mut tasks, left) = (JoinSet::new(), left.clone());
        tasks.spawn(async move {
            driver.join_next().await;
            left.cancel();
        });
        Self {
            client: Arc::new(client),
            number: 0,
            is_pooled,
            channel: [if is_pooled { "-" } else { "" }, &common.channel].concat(),
            max_locks,
            server_clock,
            lock_timeout: AtomicU64::new(0),
            statements: Mutex::default(),
            turn: Arc::default(),
            tasks: Mutex::new(tasks),
            common,
        }
    }

    /// Puts it into use. Notifications may have been lost before.
    pub(super) fn begin(mut self) -> Self {
        if self.common.config.mode == PostgresMode::Advisory {
            self.number = self.common.sessions.fetch_add(1, Ordering::Relaxed) + 1;
        }
        self.common.events.send(BackendEvent::Resync);
        self
    }

    /// Records the policy's longest ttl, and returns the rest of the quiet time in milliseconds.
    pub(super) async fn allow_ttl(&self) -> Result<u64, Failure> {
        let (max_ttl, made) = (self.common.max_ttl_ms(), *self.common.made_us.lock());
        let params: [Param<'_>; 2] = [(&max_ttl, Type::INT8), (&made, Type::INT8)];
        let (quiet_ms, made) = self.answer(Call::AllowTtl, &params).await?;
        *self.common.made_us.lock() = Some(made);
        Ok(quiet_ms)
    }

    async fn answer<T: DeserializeOwned>(
        &self,
        call: Call,
        params: &[Param<'_>],
    ) -> Result<T, Failure> {
        let rows = if self.is_pooled {
            Box::pin(self.pooled(call, params)).await?
        } else {
            tokio::join!(biased; self.limit_waits(), self.direct(call, params)).1?
        };
        let text = rows.first().and_then(|row| row.try_get(0).ok());
        let answer = text.and_then(|text| serde_json::from_str(text).ok());
        answer.ok_or(Failure::Protocol("not the JSON of Pawl's functions"))
    }

    fn lock_wait_ms(&self) -> u64 {
        u64::try_from(self.common.lock_wait().as_millis()).unwrap_or(u64::MAX)
    }

    /// Limits how long the next calls wait for a locked row. The server gets the limit together with the next call, and only if it changed.
    async fn limit_waits(&self) {
        let wait = self.lock_wait_ms();
        if self.lock_timeout.swap(wait, Ordering::Relaxed) != wait {
            let limit = format!("SET lock_timeout = {wait}");
            // It can fail only with the connection, which the call reports.
            let _limited = Box::pin(self.client.batch_execute(&limit)).await;
        }
    }

    /// The statement of a call, with further columns and conditions.
    fn sql(&self, call: Call, columns: &str, conditions: &str) -> String {
        let config = &self.common.config;
        let (answer, commit) = call.sql(config.mode);
        let sql = format!("SELECT {answer}{columns} WHERE {commit}{conditions}");
        sql.replace("\"pawl\"", &config.schema.quoted())
    }

    /// Makes a call with a prepared statement.
    async fn direct(&self, call: Call, params: &[Param<'_>]) -> Result<Vec<Row>, Failure> {
        let prepared = self.statements.lock()[call as usize].clone();
        if let Some(statement) = prepared {
            let values: Vec<_> = params.iter().map(|(value, _)| *value).collect();
            match self.client.query(&statement, &values).await {
                // The functions were replaced, or the session's statements were discarded: the call had no effect.
                Err(error) if is_outdated(&error) => {}
                rows => return Ok(rows?),
            }
        }
        // The call is sent unprepared, together with the preparation, so that it needs no further round trip.
        let sql = self.sql(call, "", "");
        let types: Vec<Type> = params.iter().map(|(_, r#type)| r#type.clone()).collect();
        let both = futures::future::join(
            self.client.query_typed(&sql, params),
            self.client.prepare_typed(&sql, &types),
        );
        let (rows, statement) = Box::pin(both).await;
        self.statements.lock()[call as usize] = statement.ok();
        Ok(rows?)
    }

    /// Makes a call through a pooler, with an unnamed statement, because each transaction may use another server connection. The answer
    /// carries the random number of its call, so that an answer to another client of the pooler is not taken for a lock.
    ///
    /// The condition applies the settings to this transaction. The server checks it before it makes the call.
    async fn pooled(&self, call: Call, params: &[Param<'_>]) -> Result<Vec<Row>, Failure> {
        let turn = Arc::clone(&self.turn).lock_owned().await;
        let number: i64 = rand::random();
        let settings = format!(
            " AND pg_catalog.concat(pg_catalog.set_config('search_path', 'pg_catalog, pg_temp', true), \
             pg_catalog.set_config('lock_timeout', '{}', true), pg_catalog.set_config('pawl.max_ttl', '{}', true)) IS NOT NULL",
            self.lock_wait_ms(),
            self.common.max_ttl_ms()
        );
        let sql = self.sql(call, &format!(", '{number}'::int8"), &settings);
        let params = params.iter().map(encode).collect::<Result<Vec<_>, _>>()?;
        let (client, (answer, answered)) = (Arc::clone(&self.client), oneshot::channel());
        self.run(async move {
            let _turn = turn;
            let params: Vec<Param<'_>> = params
                .iter()
                .map(|(value, r#type)| (value as _, r#type.clone()))
                .collect();
            // The caller may have been cancelled.
            let _left = answer.send(client.query_typed(&sql, &params).await);
        });
        let rows = answered.await.map_err(|_| Failure::Gone)??;
        let is_ours = |row: &Row| row.try_get(1).is_ok_and(|to: i64| to == number);
        if rows.iter().all(is_ours) {
            Ok(rows)
        } else {
            Err(Failure::Protocol("the answer to another client's call"))
        }
    }

    /// Runs a call until it is answered or the connection is dropped, also after its caller was cancelled.
    fn run(&self, call: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.tasks.lock();
        while tasks.try_join_next().is_some() {}
        tasks.spawn(call);
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        if let session @ 1.. = self.number {
            self.common
                .events
                .send(BackendEvent::SessionLost { session });
        }
    }
}

impl Connection {
    /// Makes a call in one round trip, and reads its answer.
    ///
    /// Cancel safety: a call that was sent is still made after its future is dropped.
    pub(super) async fn call<T: DeserializeOwned>(
        &self,
        call: Call,
        params: &[Param<'_>],
    ) -> Result<T, BackendError> {
        self.finish(self.answer(call, params)).await
    }

    /// Runs a statement without parameters.
    pub(super) async fn query(&self, sql: &str) -> Result<Vec<Row>, BackendError> {
        let rows = async {
            let _turn = self.turn.lock().await;
            Ok(self.client.query_typed(sql, &[]).await?)
        };
        self.finish(rows).await
    }

    /// Waits for an answer, and leaves the connection if that is of no more use.
    pub(super) async fn finish<T>(
        &self,
        answer: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, BackendError> {
        if self.client.is_closed() {
            self.discard();
            return Err(self.common.fail(Failure::Gone));
        }
        self.awaits(answer).await.map_err(|failure| {
            if failure.is_end() {
                self.discard();
            }
            self.common.fail(failure)
        })
    }
}
