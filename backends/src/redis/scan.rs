//! Lists the keys of one server. One script finds them with `SCAN`, and another reads their states.
//!
//! `SCAN` returns every key that exists throughout, but may repeat one. Its cursor depends on a
//! hash seed of the server's process, so ours also names that process: `RUN_ID.CURSOR`.

use std::{error::Error as _, time::Duration};

use pawl_lock::{
    BackendError, FencingToken, Key, KeyPrefix,
    backend::{ErrorCategory, KeyInspection, KeyPage, ListedKey, status_reasons},
    mark::{LastSuccess, ListedMark},
};
use redis::{RedisError, Value};

use super::{
    RedisBackend,
    calls::{HEAD_SUFFIX, MARK_SUFFIX, ScriptClient},
    connection::{RedisConnection, ScriptInvocation},
    errors::RedisBackendError,
    reply::{parse_inspection, split_fields, unexpected_reply},
    scripts::{INSPECT_BATCH, READ_MARK_BATCH, SCAN, Script},
};

/// About how many of the server's keys one page looks at, whoever they belong to.
const KEYS_PER_STEP: usize = 250;

/// The cursor with which `SCAN` starts, and which it returns at the end.
const FIRST_CURSOR: &str = "0";

/// What a list reads of each key.
pub(crate) trait ListedState: Sized + Send + 'static {
    /// The suffix of the Redis keys that the list looks for.
    const SUFFIX: &str;

    /// Returns the script that reads the states of several keys.
    fn script() -> &'static Script;

    /// Parses the state of one key.
    fn parse(text: &str) -> Option<Self>;
}

/// This ignores the recovery pause.
impl ListedState for KeyInspection {
    const SUFFIX: &str = HEAD_SUFFIX;

    fn script() -> &'static Script {
        &INSPECT_BATCH
    }

    fn parse(text: &str) -> Option<Self> {
        parse_inspection(text)
    }
}

impl ListedState for Option<ListedMark> {
    const SUFFIX: &str = MARK_SUFFIX;

    fn script() -> &'static Script {
        &READ_MARK_BATCH
    }

    fn parse(text: &str) -> Option<Self> {
        if text.is_empty() {
            return Some(None);
        }

        let mut lines = text.split('\n');
        let [token, since, age, digest] = split_fields(lines.next()?);
        let last_success = LastSuccess {
            owner: lines.next()?.parse().ok()?,
            occurrence: lines.next()?.parse().ok()?,
            token: FencingToken::try_new(token.parse().ok()?).ok()?,
            at_ms: since.parse().ok()?,
            age: Duration::from_millis(age.parse().ok()?),
        };
        Some(Some(ListedMark::new(last_success, digest.parse().ok())))
    }
}

/// What one step of a scan has found.
pub(crate) struct ScanStep {
    /// The keys that may belong in the list.
    pub(crate) keys: Vec<Key>,
    /// The cursor of the next step, or `None` if the scan is complete.
    pub(crate) next_cursor: Option<String>,
}

impl RedisBackend {
    /// Implements [`pawl_lock::Backend::list_keys`].
    pub(super) async fn list_held(
        &self,
        connection: &RedisConnection,
        prefix: &KeyPrefix,
        cursor: Option<&str>,
    ) -> Result<KeyPage<KeyInspection>, BackendError> {
        let page = self.scripts.list_page(connection, prefix, cursor).await?;

        // A new check of the pause would write.
        let is_recovering = self.recovery.is_known_to_last(connection);
        Ok(page.filter_map(|_, inspection| {
            Some(KeyInspection {
                is_recovering,
                ..inspection
            })
        }))
    }
}

impl ScriptClient {
    /// Takes one step of a scan, and reads the states of the keys that it finds.
    pub(super) async fn list_page<T: ListedState>(
        &self,
        connection: &RedisConnection,
        prefix: &KeyPrefix,
        cursor: Option<&str>,
    ) -> Result<KeyPage<T>, BackendError> {
        let step = self.scan::<T>(connection, prefix, cursor, KEYS_PER_STEP);
        let ScanStep { keys, next_cursor } = step.await?;
        let states = self.read_states(connection, &keys).await?;

        let keys = keys.into_iter().zip(states);
        Ok(KeyPage {
            keys: keys.map(|(key, state)| ListedKey { key, state }).collect(),
            next_cursor,
        })
    }

    /// Looks at about `count` of the server's keys, or at fewer if they have many holders, waiters
    /// or occurrences.
    pub(crate) async fn scan<T: ListedState>(
        &self,
        connection: &RedisConnection,
        prefix: &KeyPrefix,
        cursor: Option<&str>,
        count: usize,
    ) -> Result<ScanStep, BackendError> {
        let process = format!("{}.", connection.server_info().run_id);
        let cursor = cursor.map_or(Some(FIRST_CURSOR), |it| it.strip_prefix(&process));
        let cursor = cursor.ok_or_else(BackendError::stale_cursor)?;

        // No suffix has a brace, so the pattern matches no other kind of Redis key.
        let end = format!("}}{}", T::SUFFIX);
        let start = escape_glob(&format!("{}{}", self.prefix, prefix.as_str()));
        let mut script = ScriptInvocation::new(&SCAN, 0);
        script.arg(cursor).arg(format_args!("{start}*{end}"));
        script.arg(count);

        let reply = match connection.invoke(&script).await.map_err(explain_refusal)? {
            Value::Array(reply) => reply,
            Value::BulkString(text) if text == b"forbidden" => return Err(forbidden_error()),
            _ => return Err(unexpected_reply()),
        };
        let next = reply.first().and_then(as_text);
        let next = next.ok_or_else(unexpected_reply)?;

        let names = reply[1..].iter().filter_map(as_text);
        let key_of =
            |name: &str| Key::try_new(name.strip_prefix(&self.prefix)?.strip_suffix(&end)?).ok();
        Ok(ScanStep {
            keys: names.filter_map(key_of).collect(),
            next_cursor: (next != FIRST_CURSOR).then(|| format!("{process}{next}")),
        })
    }

    /// Returns the state of each key, or why its value cannot be read.
    pub(crate) async fn read_states<T: ListedState>(
        &self,
        connection: &RedisConnection,
        keys: &[Key],
    ) -> Result<Vec<Result<T, BackendError>>, BackendError> {
        if keys.is_empty() {
            return Ok(Vec::new());
        }

        let mut script = ScriptInvocation::new(T::script(), 0);
        for key in keys {
            script.arg(format_args!("{}{key}}}", self.prefix));
        }
        let states = match connection.invoke(&script).await.map_err(explain_refusal)? {
            Value::Array(states) if states.len() == keys.len() => states,
            _ => return Err(unexpected_reply()),
        };

        let parse = |state| match as_text(state)? {
            "unreadable" => Some(Err(RedisBackendError::unknown_format().into())),
            text => T::parse(text).map(Ok),
        };
        let states: Option<_> = states.iter().map(parse).collect();
        states.ok_or_else(unexpected_reply)
    }
}

fn as_text(value: &Value) -> Option<&str> {
    match value {
        Value::BulkString(bytes) => std::str::from_utf8(bytes).ok(),
        _ => None,
    }
}

/// Returns a pattern for `MATCH` that matches only this text.
fn escape_glob(text: &str) -> String {
    let mut pattern = String::with_capacity(text.len());
    for character in text.chars() {
        if matches!(character, '*' | '?' | '[' | ']' | '\\') {
            pattern.push('\\');
        }
        pattern.push(character);
    }
    pattern
}

/// Explains the errors that a script gets because it does not declare its keys.
fn explain_refusal(error: BackendError) -> BackendError {
    let source = error
        .source()
        .and_then(|it| it.downcast_ref::<RedisError>());
    let detail = source.and_then(RedisError::detail).unwrap_or_default();

    if detail.contains("without any input keys") {
        let message = "listing all keys needs a script that declares no keys, which this Redis \
                       server refuses, as ElastiCache Serverless does; use `pawl who` for one key";
        BackendError::not_applied(ErrorCategory::Config, message)
            .with_reason(status_reasons::VERSION_UNSUPPORTED)
    } else if detail.contains("non local key") {
        let message = "a key's Redis Cluster slot is migrating to another node: wait for the \
                       resharding to finish or, if it was interrupted, run \
                       `redis-cli --cluster fix`";
        BackendError::not_applied(ErrorCategory::Unavailable, message)
    } else {
        error
    }
}

fn forbidden_error() -> BackendError {
    let message = "listing all keys needs the Redis permission +scan, which this user lacks; locks \
                   work without it, and it shows the key names of every user: see \
                   docs/backends/redis.md";
    BackendError::not_applied(ErrorCategory::Config, message)
}
