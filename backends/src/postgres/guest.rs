//! Reads the state of the schema for a sidecar without [full access](crate::Access::Full).
//!
//! A sidecar with full access learns it from `allow_ttl`, which records its ttl and begins a
//! pending epoch. This one must do neither.

use std::time::Duration;

use super::{
    connection::PostgresSession, errors::PostgresError, query::query, schema::SCHEMA_REVISION,
    state::SchemaState,
};

/// Selects what `allow_ttl` returns. If the epoch has ended, the pause is the one that
/// `change_epoch` would begin now.
const STATE_SQL: &str = r#"
    SET LOCAL transaction_read_only = on;
    WITH observed AS (
      SELECT e AS epoch, "pawl".history() AS history, clock_timestamp() AS now, NOT EXISTS (
        SELECT FROM "pawl".canaries m WHERE m.xmin = e.canary AND m.system = "pawl".system_id()) AS has_ended
      FROM "pawl".epochs e
    ), loss AS (
      SELECT o.*, CASE WHEN has_ended AND (NOT (epoch).is_lossless OR "pawl".is_restored(epoch, history))
                       THEN least(now, "pawl".recovered_by(epoch, history)) END AS since
      FROM observed o
    )
    SELECT "pawl".check_revision($revision, json_build_object(
      'pause_ms', "pawl".milliseconds(greatest(
        (epoch).paused_until,
        since + greatest((epoch).max_used_ttl_ms, (epoch).prev_max_used_ttl_ms) * interval '1 millisecond',
        CASE WHEN since IS NOT NULL THEN "pawl".lost_until(
          greatest((epoch).replaced_at, CASE WHEN history <> (epoch).history THEN since END),
          "pawl".longest_ttl_ms(epoch)) END) - now),
      'is_pause_pending', since IS NOT NULL, 'used_ttl_ms', (epoch).max_used_ttl_ms, 'made_us', 0,
      'is_lossless', (epoch).is_lossless, 'has_withdrawal', (epoch).withdrawal IS NOT NULL,
      'is_standby_stalled', "pawl".is_standby_stalled())::text)
    FROM loss"#;

impl PostgresSession {
    /// Reads the state of the schema, and writes nothing.
    pub(super) async fn read_state(&self) -> Result<SchemaState, PostgresError> {
        let schema = &self.context.config.schema;
        let sql = STATE_SQL
            .replace("\"pawl\"", &schema.quoted())
            .replace("$revision", &SCHEMA_REVISION.to_string());

        let permit = self.pooler_permit.lock().await;
        let rows = query(&self.client, &sql).await?;
        drop(permit);

        let row = rows.first().ok_or_else(|| PostgresError::NotInstalled {
            schema: schema.as_str().to_owned(),
        })?;
        let state: SchemaState = serde_json::from_str(&row.get::<String>(0)?)
            .map_err(|_| PostgresError::Protocol("invalid state of the schema"))?;

        *self.context.covered_ttl.lock() = Some(Duration::from_millis(state.used_ttl_ms));
        Ok(state)
    }
}
