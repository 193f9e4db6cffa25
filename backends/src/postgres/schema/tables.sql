-- Pawl in Postgres 12 or later: tables. Version 1.
--
-- The files tables, epochs, helpers, calls and upkeep are run in this order, in one transaction, by a
-- sidecar whose role may create the schema, or once by a database administrator; they can be run again. To use another
-- schema than "pawl", replace "pawl" with its quoted name everywhere.

DO $$
BEGIN
  -- CREATE SCHEMA IF NOT EXISTS needs the permission to create schemas even if the schema exists.
  IF to_regnamespace('"pawl"') IS NULL THEN
    CREATE SCHEMA "pawl";
  END IF;
END
$$;

CREATE TABLE IF NOT EXISTS "pawl".schema_version (
  version integer PRIMARY KEY,
  made_at timestamptz NOT NULL DEFAULT clock_timestamp()
);

DO $$
BEGIN
  IF EXISTS (SELECT FROM "pawl".schema_version v WHERE v.version <> 1) THEN
    RAISE EXCEPTION 'the schema "pawl" has another version than this SQL, which is version 1: leave it as it is';
  END IF;
END
$$;

-- One row for each key that was used since yesterday, with its exclusive hold. The hold lasts until its sidecar releases it
-- or the server's clock reaches its end (ends_at), even if its session ends before. Every call that changes holds or waiters of
-- a key locks this row first, so that these calls run one after another.
CREATE TABLE IF NOT EXISTS "pawl".locks (
  -- A hash of schema, scope and key. Two keys with one hash are refused.
  id bigint PRIMARY KEY,
  scope text NOT NULL,
  key text NOT NULL,
  -- The last token that was granted, exclusive or shared, the one before it, and the last one's epoch.
  token bigint NOT NULL DEFAULT 0,
  token_before bigint,
  epoch integer NOT NULL DEFAULT 1,
  -- The exclusive hold; null after its release. An expired hold is kept until the next grant, because it shows when its
  -- holder was lost. All its bits are zero after a release within its minHold.
  hold uuid,
  owner text,
  channel text,
  since timestamptz,
  expires_at timestamptz,
  -- The heartbeat that extends the hold beyond expires_at, from its first renewal on.
  heartbeat bigint,
  -- Whether its sidecar may keep the hold without a lease.
  may_idle boolean NOT NULL DEFAULT false,
  -- False only if the key has neither places in the queue nor shared holds, and until when calls of an abandoned attempt may
  -- arrive. A call that finds nothing else here needs no other table.
  has_others boolean NOT NULL DEFAULT false,
  abandoned_until timestamptz NOT NULL DEFAULT '-infinity',
  -- Only the day, because an indexed column that changes at every grant would prevent HOT updates.
  used_on date NOT NULL DEFAULT (clock_timestamp() AT TIME ZONE 'UTC')::date
) WITH (fillfactor = 70, autovacuum_vacuum_scale_factor = 0.05);
CREATE INDEX IF NOT EXISTS locks_used_on ON "pawl".locks (used_on);

-- The heartbeat of a sidecar, one for each ttl. A beat extends all exclusive holds that refer to it.
CREATE TABLE IF NOT EXISTS "pawl".heartbeats (
  id bigint PRIMARY KEY,
  -- It beats in this epoch alone, because another one may lack some of its holds.
  epoch integer NOT NULL,
  expires_at timestamptz NOT NULL,
  -- It never beats again, because one of its holds was taken or deleted.
  is_stopped boolean NOT NULL DEFAULT false
) WITH (fillfactor = 70, autovacuum_vacuum_scale_factor = 0.05);

-- Holds in shared mode.
CREATE TABLE IF NOT EXISTS "pawl".sharers (
  lock_id bigint NOT NULL,
  hold uuid NOT NULL,
  token bigint NOT NULL,
  owner text NOT NULL,
  channel text NOT NULL,
  since timestamptz NOT NULL,
  expires_at timestamptz NOT NULL,
  PRIMARY KEY (lock_id, hold)
) WITH (fillfactor = 70, autovacuum_vacuum_scale_factor = 0.05);

-- Places in the queue. The table is unlogged, because after a crash the waiters ask again, with their age.
CREATE UNLOGGED TABLE IF NOT EXISTS "pawl".waiters (
  lock_id bigint NOT NULL,
  hold uuid NOT NULL,
  is_shared boolean NOT NULL,
  channel text NOT NULL,
  since timestamptz NOT NULL,
  keep_until timestamptz NOT NULL,
  PRIMARY KEY (lock_id, hold)
) WITH (autovacuum_vacuum_scale_factor = 0.05);
CREATE INDEX IF NOT EXISTS waiters_keep_until ON "pawl".waiters (keep_until);

-- Abandoned attempts. A call of such an attempt that is still in flight is refused when it arrives.
CREATE TABLE IF NOT EXISTS "pawl".abandoned (
  hold uuid PRIMARY KEY,
  keep_until timestamptz NOT NULL
);
CREATE INDEX IF NOT EXISTS abandoned_keep_until ON "pawl".abandoned (keep_until);

-- The largest token that was presented for each key.
CREATE TABLE IF NOT EXISTS "pawl".fences (
  scope text NOT NULL,
  key text NOT NULL,
  highest bigint NOT NULL,
  used_on date NOT NULL DEFAULT (clock_timestamp() AT TIME ZONE 'UTC')::date,
  PRIMARY KEY (scope, key)
) WITH (fillfactor = 70, autovacuum_vacuum_scale_factor = 0.05);
CREATE INDEX IF NOT EXISTS fences_used_on ON "pawl".fences (used_on);

-- The marks of runs that are done.
CREATE TABLE IF NOT EXISTS "pawl".runs (
  scope text NOT NULL,
  key text NOT NULL,
  token bigint NOT NULL,
  done_at timestamptz NOT NULL,
  keep_until timestamptz NOT NULL,
  PRIMARY KEY (scope, key)
);
CREATE INDEX IF NOT EXISTS runs_keep_until ON "pawl".runs (keep_until);

-- The current epoch, in one row. An epoch ends when the server may have lost commits: see epochs.sql.
CREATE TABLE IF NOT EXISTS "pawl".epochs (
  is_only boolean PRIMARY KEY DEFAULT true CHECK (is_only),
  -- The transaction that wrote the epoch's canary.
  canary xid NOT NULL,
  number integer NOT NULL,
  -- What a promotion or a restore changes, and a restart does not.
  history text NOT NULL,
  -- The end of the quiet time.
  quiet_until timestamptz NOT NULL,
  -- When the last promotion or restore was noticed.
  replaced_at timestamptz NOT NULL DEFAULT '-infinity',
  -- The longest ttl that was requested, and the longest that a policy allows: since turned_at, and before it.
  served_ms bigint NOT NULL DEFAULT 0,
  served_before_ms bigint NOT NULL DEFAULT 0,
  allowed_ms bigint NOT NULL DEFAULT 0,
  allowed_before_ms bigint NOT NULL DEFAULT 0,
  turned_at timestamptz NOT NULL DEFAULT clock_timestamp()
);

-- The canary of the current epoch. Crash recovery and promotion empty this table, because it is not logged. A clean shutdown
-- keeps it. A restore writes the row in another transaction than the epoch names, and may leave a second row.
CREATE UNLOGGED TABLE IF NOT EXISTS "pawl".canaries (
  is_only boolean PRIMARY KEY DEFAULT true CHECK (is_only),
  system text NOT NULL
);
