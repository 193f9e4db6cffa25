//! Lists the keys of one server with `SCAN`.
//!
//! `SCAN` returns every key that exists throughout, but may repeat one. Its cursor depends on a
//! hash seed of the server's process, so ours also names that process: `RUN_ID.CURSOR`.

use pawl_lock::{
    BackendError, Key, KeyPrefix,
    backend::{ErrorCategory, KeyPage, ListedKey},
};
use redis::Value;

use super::{
    calls::ScriptClient,
    connection::{RedisConnection, ScriptInvocation},
    reply::unexpected_reply,
    scripts::SCAN,
};

/// About how many of the server's keys one step looks at, whoever they belong to.
const KEYS_PER_STEP: usize = 250;

/// The cursor with which `SCAN` starts, and which it returns at the end.
const FIRST_CURSOR: &str = "0";

impl ScriptClient {
    /// Implements [`pawl_lock::Backend::list_keys`] for the keys on one server.
    pub(crate) async fn scan(
        &self,
        connection: &RedisConnection,
        prefix: &KeyPrefix,
        cursor: Option<&str>,
    ) -> Result<KeyPage, BackendError> {
        let process = format!("{}.", connection.server_info().run_id);
        let cursor = cursor.map_or(Some(FIRST_CURSOR), |it| it.strip_prefix(&process));
        let cursor = cursor.ok_or_else(BackendError::stale_cursor)?;

        // Only the name of a head ends with a brace.
        let start = escape_glob(&format!("{}{}", self.prefix, prefix.as_str()));
        let mut script = ScriptInvocation::new(&SCAN, 0);
        script.arg(cursor).arg(format_args!("{start}*}}"));
        script.arg(KEYS_PER_STEP);

        let reply = match connection.invoke(&script).await? {
            Value::Array(reply) => reply,
            Value::BulkString(text) if text == b"forbidden" => return Err(forbidden_error()),
            _ => return Err(unexpected_reply()),
        };
        let next = reply.first().and_then(as_text);
        let next = next.ok_or_else(unexpected_reply)?;

        let names = reply[1..].iter().filter_map(as_text);
        let keys = names.filter_map(|name| self.key_of_head(name));
        Ok(KeyPage {
            keys: keys.map(ListedKey::name_only).collect(),
            next_cursor: (next != FIRST_CURSOR).then(|| format!("{process}{next}")),
        })
    }

    /// Returns the key whose head has this name, or `None` if no valid key has.
    fn key_of_head(&self, name: &str) -> Option<Key> {
        Key::try_new(name.strip_prefix(&self.prefix)?.strip_suffix('}')?).ok()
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

fn forbidden_error() -> BackendError {
    let message = "listing all keys needs the Redis permission +scan, which this user lacks; locks \
                   work without it, and it shows the key names of every user: see \
                   docs/backends/redis.md";
    BackendError::not_applied(ErrorCategory::Config, message)
}
