//! Reads and writes [break notes](pawl_lock::breaks), which are additions to the holds' entries.

use pawl_lock::{
    BackendError, Key,
    breaks::{BreakWrite, BreakableHold},
};

use super::{
    RedisBackend,
    calls::ScriptClient,
    connection::RedisConnection,
    reply,
    scripts::{READ_BREAKS, WRITE_BREAK},
};

impl RedisBackend {
    /// Implements [`pawl_lock::Backend::read_breaks`].
    pub(super) async fn read_break_notes(
        &self,
        key: &Key,
    ) -> Result<Vec<BreakableHold>, BackendError> {
        let call = self
            .manager
            .call(|connection| async move { self.scripts.read_breaks(&connection, key).await });
        Ok(call.await?.response)
    }

    /// Implements [`pawl_lock::Backend::write_break`]. It does not wait for the replicas, because
    /// a request that a failover has lost is written again.
    pub(super) async fn write_break_note(&self, write: &BreakWrite) -> Result<(), BackendError> {
        let call = self
            .manager
            .call(|connection| async move { self.scripts.write_break(&connection, write).await });
        call.await.map(drop)
    }
}

impl ScriptClient {
    pub(crate) async fn read_breaks(
        &self,
        connection: &RedisConnection,
        key: &Key,
    ) -> Result<Vec<BreakableHold>, BackendError> {
        let script = self.invocation(&READ_BREAKS, &[key.as_str()]);
        reply::decode(&connection.invoke(&script).await?, reply::parse_breaks)
    }

    pub(crate) async fn write_break(
        &self,
        connection: &RedisConnection,
        write: &BreakWrite,
    ) -> Result<(), BackendError> {
        let mut script = self.invocation(&WRITE_BREAK, &[write.key.as_str()]);
        script.arg(write.hold).arg(&write.note);
        connection.invoke(&script).await.map(drop)
    }
}
