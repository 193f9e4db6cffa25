BEGIN;
-- Pawl's schema for Postgres 12 or later: tables.
--
-- Run tables.sql, epochs.sql, helpers.sql, queue.sql, calls.sql, upkeep.sql and backups.sql in this
-- order, in a single transaction. A sidecar does this itself if its role may create the schema.
-- Otherwise log in as the schema's owner to run them (see docs/backends/postgres.md). Running the
-- files again is harmless, and upgrades an older schema.
--
-- An upgrade must not lock a table against the calls, or wait for a pg_dump. Adding a column would
-- do both, so the tables have the column additions, which is a JSON object or null.
-- In locks and sharers, its field "block" is the first fencing token of a hold that has only a
-- block of its millisecond (see pawl_lock::token). "host" names the pod or host of the sidecar.
-- "break" is the break note of the hold (see pawl_lock::breaks).
--
-- To use a different schema, replace every occurrence of "pawl" with its quoted name.

-- With the default search path, a call could find a function that another role has defined.
SET LOCAL search_path = pg_catalog, pg_temp;

DO $$
BEGIN
  -- A sidecar takes this lock too, before it reads the revision.
  PERFORM pg_catalog.pg_advisory_xact_lock(pg_catalog.hashtextextended('pawl schema "pawl"', 0));

  -- CREATE SCHEMA IF NOT EXISTS would require the privilege to create schemas even if this one
  -- already exists.
  IF to_regnamespace('"pawl"') IS NULL THEN
    CREATE SCHEMA "pawl";
  END IF;

  -- For backups.sql.
  PERFORM set_config('pawl.is_first_installation', (to_regclass('"pawl".origin') IS NULL)::text, true);
END
$$;

-- The schema records two numbers: revision() is that of these files, and min_revision() is the
-- oldest one whose sidecars may still call the functions. They are functions instead of a row, so
-- that checking them reads no table, and so that they stay true if the tables are emptied.
DO $$
DECLARE
  c_revision CONSTANT integer := 7;
  c_min_revision CONSTANT integer := 6;
  c_define CONSTANT text := 'CREATE OR REPLACE FUNCTION "pawl".%I() RETURNS integer LANGUAGE sql STABLE AS %L';
BEGIN
  IF to_regprocedure('"pawl".revision()') IS NOT NULL THEN
    IF "pawl".revision() > c_revision THEN
      RAISE EXCEPTION 'cannot downgrade the schema "pawl": it has a later revision than this SQL';
    END IF;

    -- The schema is in use, and renewals would queue behind a statement that waits for a lock.
    SET LOCAL lock_timeout = '50ms';
  END IF;

  EXECUTE format(c_define, 'revision', 'SELECT ' || c_revision);
  EXECUTE format(c_define, 'min_revision', 'SELECT ' || c_min_revision);
END
$$;

-- Fails while a dump is being restored statement by statement. A row or an object that was added
-- then would collide with that of the dump, and the tables may still lack holds and marks.
--
-- Such a restore drops the primary keys before the tables, and creates each after its table's rows.
-- While there are no tables, a restore can be recognized only by its session's application name.
-- That works for pg_restore, but not for other programs such as psql.
CREATE OR REPLACE FUNCTION "pawl".refuse_during_restore() RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
  v_table CONSTANT text := (
    SELECT min(c.relname::text) FROM pg_class c
    WHERE c.relnamespace = to_regnamespace('"pawl"')
      AND c.relname IN ('origin', 'locks', 'heartbeats', 'sharers', 'waiters', 'abandoned', 'marks', 'epochs', 'canaries')
      AND NOT EXISTS (SELECT FROM pg_index i WHERE i.indrelid = c.oid AND i.indisprimary));
BEGIN
  IF v_table IS NOT NULL THEN
    RAISE EXCEPTION 'the table "pawl".% has no primary key', v_table USING ERRCODE = 'PW004';
  END IF;

  IF to_regclass('"pawl".origin') IS NULL AND EXISTS (
    SELECT FROM pg_stat_activity a WHERE a.datname = current_database() AND a.application_name = 'pg_restore'
  ) THEN
    RAISE EXCEPTION 'the schema "pawl" is missing, and pg_restore is connected' USING ERRCODE = 'PW004';
  END IF;
END
$$;

DO $$ BEGIN PERFORM "pawl".refuse_during_restore(); END $$;

-- A single row that is written when the tables are created, and never again. A new one shows that
-- the tables were dropped or restored (see history and allow_ttl).
CREATE TABLE IF NOT EXISTS "pawl".origin (
  is_only boolean PRIMARY KEY DEFAULT true CHECK (is_only),
  made_at timestamptz NOT NULL DEFAULT clock_timestamp()
);

-- One row for each key that was used in the last 15 minutes, including its exclusive hold. The
-- hold lasts until its sidecar releases it or it expires by the server's clock (see ends_at), even
-- if its session is closed earlier. Every call that changes a key's holds or waiters locks this row
-- first, which serializes those calls.
CREATE TABLE IF NOT EXISTS "pawl".locks (
  -- A hash of the schema, scope and key. A key that collides with another one is rejected.
  id bigint PRIMARY KEY,
  scope text NOT NULL,
  key text NOT NULL,
  -- The millisecond of the latest token (exclusive or shared), that of the previous token, and the
  -- epoch of the latest grant.
  token bigint NOT NULL DEFAULT 0,
  token_before bigint,
  epoch integer NOT NULL DEFAULT 1,
  -- The id of the exclusive hold, or null once it is released. An expired hold stays here until the
  -- next grant, because the lock delay counts from its expiry. The nil UUID means that the hold was
  -- released early and its minHold keeps the key closed.
  hold uuid,
  owner text,
  -- The notification channel of the holder's sidecar.
  channel text,
  since timestamptz,
  -- Without an exclusive hold, this is the time of its release or of the last shared grant.
  expires_at timestamptz,
  -- The heartbeat that extends the hold beyond expires_at. The first renewal sets it.
  heartbeat bigint,
  -- Whether the sidecar may retain the hold while it has no lease.
  may_idle boolean NOT NULL DEFAULT false,
  -- Why the sidecar keeps the hold after its lease was lost: 'lock_delay' or 'reserved'.
  vacancy text,
  -- False only if the key has no queue entries and no shared holds. If it is false and
  -- abandoned_until has passed, a call does not need to read any other table for this key.
  has_others boolean NOT NULL DEFAULT false,
  -- The time until which calls of an abandoned attempt may still arrive.
  abandoned_until timestamptz NOT NULL DEFAULT '-infinity',
  -- When the purge next checks whether the key is still in use. Only the purge changes it, because
  -- an indexed column that changed with every grant would prevent HOT updates.
  purge_at timestamptz NOT NULL DEFAULT clock_timestamp() + interval '15 minutes',
  additions jsonb
) WITH (fillfactor = 70, autovacuum_vacuum_scale_factor = 0.05);

-- Each sidecar has one heartbeat for each ttl. A beat extends all exclusive holds that refer to the
-- heartbeat.
CREATE TABLE IF NOT EXISTS "pawl".heartbeats (
  id bigint PRIMARY KEY,
  -- The heartbeat can only be extended in this epoch, because some of its holds may be missing in a
  -- later one.
  epoch integer NOT NULL,
  expires_at timestamptz NOT NULL,
  -- Set when one of its holds was taken over or deleted. A stopped heartbeat never beats again.
  is_stopped boolean NOT NULL DEFAULT false,
  additions jsonb
) WITH (fillfactor = 70, autovacuum_vacuum_scale_factor = 0.05);

-- Shared holds.
CREATE TABLE IF NOT EXISTS "pawl".sharers (
  lock_id bigint NOT NULL,
  hold uuid NOT NULL,
  token bigint NOT NULL,
  owner text NOT NULL,
  channel text NOT NULL,
  since timestamptz NOT NULL,
  expires_at timestamptz NOT NULL,
  -- As in the table locks.
  vacancy text,
  additions jsonb,
  PRIMARY KEY (lock_id, hold)
) WITH (fillfactor = 70, autovacuum_vacuum_scale_factor = 0.05);

-- Queue entries. The table can be unlogged, because waiters repeat their requests after a crash,
-- and each request includes the waiter's age.
--
-- An entry that ends leaves its row vacant for the key's next one. Joining and leaving a busy queue
-- are then HOT updates, whereas inserts and deletes would leave index entries that every later call
-- has to read until the next vacuum.
CREATE UNLOGGED TABLE IF NOT EXISTS "pawl".waiters (
  lock_id bigint NOT NULL,
  -- Tells the rows of a key apart. The queue is ordered by since and hold.
  number integer NOT NULL,
  -- Null in a vacant row, whose keep_until is -infinity.
  hold uuid,
  is_shared boolean NOT NULL,
  channel text NOT NULL,
  since timestamptz NOT NULL,
  keep_until timestamptz NOT NULL,
  -- The heartbeat of the key's exclusive hold, by which a beat finds the waiters of its own keys.
  heartbeat bigint,
  additions jsonb,
  PRIMARY KEY (lock_id, number)
) WITH (fillfactor = 50, autovacuum_vacuum_scale_factor = 0.05);

-- Tombstones of abandoned attempts. If a call of such an attempt is still in flight, it is rejected
-- when it arrives.
CREATE TABLE IF NOT EXISTS "pawl".abandoned (
  hold uuid PRIMARY KEY,
  keep_until timestamptz NOT NULL,
  additions jsonb
);

-- The mark of each key whose `once` runs have succeeded (see pawl_lock::mark). It does not depend
-- on the key's row in the table locks, which is deleted much sooner.
CREATE TABLE IF NOT EXISTS "pawl".marks (
  scope text NOT NULL,
  key text NOT NULL,
  -- The newest run.
  occurrence text NOT NULL,
  owner text NOT NULL,
  token bigint NOT NULL,
  done_at timestamptz NOT NULL,
  -- The digests of the last occurrences that succeeded, newest first, and the expiry of each.
  digests uuid[] NOT NULL,
  expiries timestamptz[] NOT NULL,
  -- The latest of those expiries.
  keep_until timestamptz NOT NULL,
  additions jsonb,
  PRIMARY KEY (scope, key)
);

-- A single row that describes the current epoch. An epoch ends when the server may have lost
-- commits (see epochs.sql).
CREATE TABLE IF NOT EXISTS "pawl".epochs (
  is_only boolean PRIMARY KEY DEFAULT true CHECK (is_only),
  -- The id of the transaction that wrote this epoch's canary.
  canary xid NOT NULL,
  number integer NOT NULL,
  -- A value that changes with a promotion or a restore, but not with a restart (see the function
  -- history).
  history text NOT NULL,
  -- When the server started that last wrote this row.
  server_started_at timestamptz,
  -- The end of the recovery pause, during which nothing is granted.
  paused_until timestamptz NOT NULL,
  -- A time at or after the last promotion or restore.
  replaced_at timestamptz NOT NULL DEFAULT '-infinity',
  -- Whether an administrator has declared that no crash or promotion loses a commit (see
  -- set_lossless), and when an epoch last skipped its recovery pause because of that.
  is_lossless boolean NOT NULL DEFAULT false,
  pause_skipped_at timestamptz NOT NULL DEFAULT '-infinity',
  -- The transaction that withdrew that declaration, until it is known to be replicated.
  withdrawal bigint,
  -- The longest ttl that a call has used and the longest that any policy allows, both since
  -- rotated_at and in the previous period.
  max_used_ttl_ms bigint NOT NULL DEFAULT 0,
  prev_max_used_ttl_ms bigint NOT NULL DEFAULT 0,
  max_allowed_ttl_ms bigint NOT NULL DEFAULT 0,
  prev_max_allowed_ttl_ms bigint NOT NULL DEFAULT 0,
  rotated_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  -- Every new token is above the floor, and a key's row is only deleted once the floor has reached
  -- its token. The floor never decreases (see raise_floor).
  token_floor bigint NOT NULL DEFAULT 0,
  floor_raised_at timestamptz NOT NULL DEFAULT 'epoch',
  additions jsonb
);

-- The canary of the current epoch. The table is unlogged, so crash recovery and promotion empty it,
-- while a clean shutdown preserves it. A restore writes the row in a different transaction from the
-- one that the epoch refers to, and may leave a second row.
CREATE UNLOGGED TABLE IF NOT EXISTS "pawl".canaries (
  is_only boolean PRIMARY KEY DEFAULT true CHECK (is_only),
  system text NOT NULL
);

-- CREATE INDEX IF NOT EXISTS would lock the table against writes even if the index exists.
DO $$
BEGIN
  IF to_regclass('"pawl".locks_purge_at') IS NULL THEN
    CREATE INDEX locks_purge_at ON "pawl".locks (purge_at);
  END IF;
  IF to_regclass('"pawl".waiters_heartbeat') IS NULL THEN
    CREATE INDEX waiters_heartbeat ON "pawl".waiters (heartbeat) WHERE heartbeat IS NOT NULL;
  END IF;
  IF to_regclass('"pawl".abandoned_keep_until') IS NULL THEN
    CREATE INDEX abandoned_keep_until ON "pawl".abandoned (keep_until);
  END IF;
  IF to_regclass('"pawl".marks_keep_until') IS NULL THEN
    CREATE INDEX marks_keep_until ON "pawl".marks (keep_until);
  END IF;
END
$$;
-- Pawl's schema: epochs.
--
-- After a crash, the promotion of a standby, or a restore, the tables may be missing grants that
-- their holders still rely on. To detect this, each epoch has a canary row in an unlogged table.
-- The server empties that table after a crash or a promotion, but preserves it across a clean
-- shutdown. The first call that finds the canary missing starts the next epoch. That epoch begins
-- with a recovery pause: nothing is granted until every hold that may have been lost has expired.
-- Holds that survived can still be released. A schema that is declared lossless pauses only after a
-- restore (see set_lossless).
--
-- They can also be renewed, unless the pause follows a failover: a promotion, or a restore into
-- another database. The former primary may still be running. It would let a hold expire that is
-- renewed here, and grant its key again. The addition failover_epoch of the epoch's row has the
-- number of the first epoch after the last failover, and no earlier hold is extended.
--
-- A dump or a copy of the database includes the canary, so its presence is not enough. The epoch
-- also records the transaction that wrote the canary (xmin), which changes when a dump is restored.
-- The canary in turn records its cluster and database, which no longer match once the files are
-- copied to another database.

-- Returns whether the commit of a call has waited too long for a synchronous standby. A login sees
-- only its own sessions, unless it has pg_read_all_stats, and not even those under a default role.
--
-- The limit is between 1 and 5 s, and just below the time after which the caller replaces a silent
-- connection. That is a sixth of its ttl, and its lock_timeout is a sixteenth.
CREATE OR REPLACE FUNCTION "pawl".is_standby_stalled() RETURNS boolean
LANGUAGE plpgsql SET role = none AS $$
DECLARE
  v_limit CONSTANT interval := least(greatest(current_setting('lock_timeout')::interval * 2.5, '1 s'), '5 s');
BEGIN
  RETURN EXISTS (
    SELECT FROM pg_stat_activity a
    WHERE a.wait_event = 'SyncRep' AND a.query LIKE '%.commit_as(%' AND a.query_start < clock_timestamp() - v_limit);
END
$$;

-- Admits this server process to durable calls, or fails while the synchronous standby is stalled.
--
-- A commit that waits for a standby never notices that its client has gone. A sidecar replaces its
-- silent connections, and would so use up all connections of the server. Only a process's first
-- durable call is checked, because the check reads all sessions.
CREATE OR REPLACE FUNCTION "pawl".admit() RETURNS text
LANGUAGE plpgsql AS $$
BEGIN
  IF "pawl".is_standby_stalled() THEN
    RAISE EXCEPTION 'commits are waiting for a synchronous standby' USING ERRCODE = 'PW003';
  END IF;

  RETURN set_config('pawl.admitted', 'true', false);
END
$$;

-- Sets whether this transaction's commit waits for the disk and for the synchronous standbys.
-- Always returns true, so that it can be used in the WHERE clause of a call.
--
-- The server reports a cancelled wait only with a warning, which the role's settings must not hide.
-- Such a commit is visible although no standby has it. So a durable call that confirms anything
-- must write a logged row: it then also waits for all the commits that it has read.
CREATE OR REPLACE FUNCTION "pawl".commit_as(p_durable boolean) RETURNS boolean
LANGUAGE sql VOLATILE AS $$
  SELECT CASE WHEN NOT p_durable THEN set_config('synchronous_commit', 'off', true)
              ELSE coalesce(nullif(current_setting('pawl.admitted', true), ''), "pawl".admit())
                || set_config('synchronous_commit', 'on', true) || set_config('client_min_messages', 'warning', true)
         END IS NOT NULL
$$;

-- Makes a grant or a renewal durable in any mode, if a promoted standby might skip the recovery
-- pause. Like commit_as, it always returns true.
CREATE OR REPLACE FUNCTION "pawl".honour_lossless(p_epoch "pawl".epochs) RETURNS boolean
LANGUAGE sql VOLATILE AS $$
  SELECT CASE WHEN p_epoch.is_lossless OR p_epoch.withdrawal IS NOT NULL THEN "pawl".commit_as(true) ELSE true END
$$;

-- Identifies the cluster and database of this connection. Reading the cluster's identifier requires
-- a file access, so the result is cached in a setting. It cannot change during the life of a server
-- process.
CREATE OR REPLACE FUNCTION "pawl".system_id() RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
  v_system text := nullif(current_setting('pawl.system', true), '');
BEGIN
  IF v_system IS NULL THEN
    SELECT concat_ws('/', c.system_identifier, d.oid) INTO v_system
    FROM pg_control_system() c, pg_database d WHERE d.datname = current_database();
    PERFORM set_config('pawl.system', v_system, false);
  END IF;

  RETURN v_system;
END
$$;

-- Returns a value that changes with a promotion or a restore, but not with a restart. It includes
-- the timeline and the transaction that wrote the origin. The canary alone is not enough: a
-- dump may omit unlogged tables, and restoring such a dump would look like a crash.
CREATE OR REPLACE FUNCTION "pawl".history() RETURNS text
LANGUAGE plpgsql AS $$
BEGIN
  RETURN concat_ws('/', "pawl".system_id(), left(pg_walfile_name(pg_current_wal_lsn()), 8),
                   (SELECT o.xmin FROM "pawl".origin o LIMIT 1));
EXCEPTION WHEN OTHERS THEN
  -- If the server does not expose its WAL files, treat every new epoch as a promotion, which has
  -- the longer recovery pause.
  RETURN concat_ws('/', "pawl".system_id(), md5(random()::text));
END
$$;

-- Returns the latest expiry of a hold that was lost in a promotion or restore at p_replaced_at, if
-- its policy allows a ttl of p_ttl_ms.
--
-- The extra 45 s cover sidecars that keep using the former server until they detect the
-- replacement. They check every 30 s, and one check may fail.
CREATE OR REPLACE FUNCTION "pawl".lost_until(p_replaced_at timestamptz, p_ttl_ms bigint) RETURNS timestamptz
LANGUAGE sql STABLE AS $$ SELECT p_replaced_at + interval '45 s' + p_ttl_ms * interval '1 millisecond' $$;

-- Returns the longest ttl that a hold may have, as far as the epoch knows.
CREATE OR REPLACE FUNCTION "pawl".longest_ttl_ms(p_epoch "pawl".epochs) RETURNS bigint
LANGUAGE sql IMMUTABLE AS $$
  SELECT greatest(p_epoch.max_used_ttl_ms, p_epoch.prev_max_used_ttl_ms, p_epoch.max_allowed_ttl_ms, p_epoch.prev_max_allowed_ttl_ms)
$$;

-- Returns whether the epoch p_ended was recognizably ended by a restore. A crash recovery or a
-- promotion leaves the tables as they were, except that it empties the one with the canary.
CREATE OR REPLACE FUNCTION "pawl".is_restored(p_ended "pawl".epochs, p_history text) RETURNS boolean
LANGUAGE plpgsql AS $$
DECLARE
  -- The parts of a history are the cluster, the database, the timeline and the transaction.
  v_old CONSTANT text[] := string_to_array(p_ended.history, '/');
  v_new CONSTANT text[] := string_to_array(p_history, '/');
BEGIN
  RETURN (v_old[1:2] = v_new[1:2] AND v_old[4] = v_new[4]) IS NOT TRUE OR EXISTS (SELECT FROM "pawl".canaries);
END
$$;

-- Returns a time that is provably not earlier than the crash recovery or promotion that has ended
-- the epoch p_ended, and led to the history p_history. Returns null after a restore, whose original
-- may stay in use for long, and in any case of doubt.
--
-- A backup that is started looks like a server that was restarted after a crash. So the proof that
-- this is no restore is that this server was already running while the epoch was current.
--
-- Two things happen only after a recovery has ended: a checkpoint on the current timeline, and the
-- start of the WAL writer, which only roles with pg_read_all_stats can see. The server's own start
-- is no such proof, because it precedes a promotion and survives the crash of one process.
CREATE OR REPLACE FUNCTION "pawl".recovered_by(p_ended "pawl".epochs, p_history text) RETURNS timestamptz
LANGUAGE plpgsql AS $$
DECLARE
  v_timeline CONSTANT text := split_part(p_history, '/', 3);
  v_was_running boolean;
BEGIN
  IF "pawl".is_restored(p_ended, p_history) THEN
    RETURN NULL;
  END IF;

  IF p_ended.history = p_history THEN
    v_was_running := p_ended.server_started_at = pg_postmaster_start_time();
  ELSE
    -- It was a streaming standby, and has replayed a transaction that is younger than itself.
    v_was_running := pg_last_wal_receive_lsn() IS NOT NULL AND pg_last_xact_replay_timestamp() > pg_postmaster_start_time();
  END IF;
  IF v_was_running IS NOT TRUE THEN
    RETURN NULL;
  END IF;

  -- The time of a checkpoint is rounded down to seconds.
  RETURN least(
    (SELECT c.checkpoint_time + interval '1 s' FROM pg_control_checkpoint() c
     WHERE lpad(upper(to_hex(c.timeline_id)), 8, '0') = v_timeline),
    (SELECT max(a.backend_start) FROM pg_stat_activity a WHERE a.backend_type = 'walwriter'));
EXCEPTION WHEN OTHERS THEN
  RETURN NULL;
END
$$;

-- Starts the next epoch if the current canary is missing, and records a new longest ttl before it
-- is first used.
--
-- The longest granted ttl is recorded durably, so after a crash it determines when all lost holds
-- have expired. A promoted standby or a restored dump may be missing that record too. In that case
-- the longest ttl that any policy allows is used instead. Sidecars record it when they connect,
-- even during the recovery pause.
--
-- The pause counts from the recovery if its time is known, and otherwise from now.
CREATE OR REPLACE FUNCTION "pawl".change_epoch(p_ttl_ms bigint, p_allowed_ms bigint) RETURNS "pawl".epochs
LANGUAGE plpgsql AS $$
DECLARE
  v_epoch "pawl".epochs;
  v_system CONSTANT text := "pawl".system_id();
  v_history CONSTANT text := "pawl".history();
  v_now timestamptz;
  v_is_new boolean;
  v_since timestamptz;
BEGIN
  -- Restored tables have no valid canary, so this also stops all grants and renewals.
  PERFORM "pawl".refuse_during_restore();

  -- The row is missing if the tables were emptied, which counts as a restore.
  INSERT INTO "pawl".epochs (canary, number, history, paused_until)
  SELECT '0', 1, 'dropped', 'epoch' WHERE NOT EXISTS (SELECT FROM "pawl".epochs) ON CONFLICT DO NOTHING;
  SELECT e.* INTO STRICT v_epoch FROM "pawl".epochs e FOR UPDATE;
  v_now := clock_timestamp();

  v_is_new := NOT EXISTS (SELECT FROM "pawl".canaries m WHERE m.xmin = v_epoch.canary AND m.system = v_system);

  -- Other changes may be lost, and must not make all calls wait for a standby.
  IF v_is_new OR p_ttl_ms > greatest(v_epoch.max_used_ttl_ms, v_epoch.prev_max_used_ttl_ms)
    OR p_allowed_ms > "pawl".longest_ttl_ms(v_epoch) THEN
    PERFORM "pawl".commit_as(true);
  END IF;

  IF v_is_new THEN
    -- The declaration was made for the original, and not for a restored copy.
    IF v_epoch.is_lossless AND "pawl".is_restored(v_epoch, v_history) THEN
      PERFORM "pawl".set_lossless(false);
      SELECT e.* INTO STRICT v_epoch FROM "pawl".epochs e;
    END IF;

    IF v_epoch.is_lossless THEN
      v_epoch.pause_skipped_at := greatest(v_epoch.pause_skipped_at, v_now);
    ELSE
      v_since := least(v_now, "pawl".recovered_by(v_epoch, v_history));
      IF v_history <> v_epoch.history THEN
        v_epoch.replaced_at := greatest(v_epoch.replaced_at, v_since);
      END IF;
      -- The cluster, the database or the timeline has changed.
      IF (string_to_array(v_history, '/'))[1:3] <> (string_to_array(v_epoch.history, '/'))[1:3] THEN
        v_epoch.additions := coalesce(v_epoch.additions, '{}') || jsonb_build_object('failover_epoch', v_epoch.number + 1);
      END IF;
      v_epoch.paused_until := greatest(
        v_epoch.paused_until, v_since + greatest(v_epoch.max_used_ttl_ms, v_epoch.prev_max_used_ttl_ms) * interval '1 millisecond');
    END IF;

    v_epoch.number := v_epoch.number + 1;
    v_epoch.history := v_history;
    DELETE FROM "pawl".canaries;
    INSERT INTO "pawl".canaries (system) VALUES (v_system) RETURNING xmin INTO v_epoch.canary;
    v_epoch := "pawl".skip_floor(v_epoch, v_now);
  END IF;

  v_epoch.server_started_at := pg_postmaster_start_time();
  v_epoch.max_used_ttl_ms := greatest(v_epoch.max_used_ttl_ms, p_ttl_ms);
  v_epoch.max_allowed_ttl_ms := greatest(v_epoch.max_allowed_ttl_ms, p_allowed_ms);
  IF v_is_new OR v_epoch.paused_until > v_now THEN
    v_epoch.paused_until := greatest(v_epoch.paused_until, "pawl".lost_until(v_epoch.replaced_at, "pawl".longest_ttl_ms(v_epoch)));
  END IF;

  UPDATE "pawl".epochs e
  SET canary = v_epoch.canary, number = v_epoch.number, history = v_epoch.history, paused_until = v_epoch.paused_until,
      replaced_at = v_epoch.replaced_at, pause_skipped_at = v_epoch.pause_skipped_at, additions = v_epoch.additions,
      max_used_ttl_ms = v_epoch.max_used_ttl_ms, max_allowed_ttl_ms = v_epoch.max_allowed_ttl_ms,
      server_started_at = v_epoch.server_started_at, token_floor = v_epoch.token_floor, floor_raised_at = v_epoch.floor_raised_at
  WHERE e.* IS DISTINCT FROM v_epoch;
  RETURN v_epoch;
END
$$;

-- Returns the epoch for a call with the given ttl, which is 0 if the call neither grants nor renews.
-- This may lock and update the epoch's row, so it must be called before any other row is locked.
--
-- The only exception is after acquire_free, which leaves the key's row locked if the key is not
-- free. If the daily purge resets the longest ttl at just that moment, another call for the same
-- key may lock the two rows in the opposite order. The server then aborts one of the two calls
-- after deadlock_timeout, and that call has no effect.
--
-- The returned recovery pause also covers the maximum ttl of the caller's own policy (the setting
-- pawl.max_ttl), because it is possible that no sidecar of that policy connected during the global
-- pause.
CREATE OR REPLACE FUNCTION "pawl".enter_epoch(p_ttl_ms bigint) RETURNS "pawl".epochs
LANGUAGE plpgsql AS $$
DECLARE
  v_epoch "pawl".epochs;
BEGIN
  SELECT e.* INTO v_epoch FROM "pawl".epochs e
  WHERE e.canary = (
    SELECT m.xmin FROM "pawl".canaries m
    WHERE m.system = coalesce(nullif(current_setting('pawl.system', true), ''), "pawl".system_id()) LIMIT 1
  );

  IF NOT FOUND OR v_epoch.max_used_ttl_ms < p_ttl_ms THEN
    v_epoch := "pawl".change_epoch(p_ttl_ms, 0);
  END IF;
  IF p_ttl_ms > 0 THEN
    PERFORM "pawl".honour_lossless(v_epoch);
  END IF;

  v_epoch.paused_until := greatest(v_epoch.paused_until, "pawl".lost_until(
    v_epoch.replaced_at, nullif(current_setting('pawl.max_ttl', true), '')::bigint));
  RETURN v_epoch;
END
$$;

-- Declares that every promoted server has every acknowledged commit, or withdraws that. This is for
-- administrators, and docs/postgres-failover.md has the conditions. While it is declared, grants
-- and renewals are durable, and a crash or a promotion causes no recovery pause and ends no hold.
--
-- Calls queue behind this function while it waits for a lock, so it gives up soon.
CREATE OR REPLACE FUNCTION "pawl".set_lossless(p_is_lossless boolean) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET lock_timeout = '500ms' AS $$
BEGIN
  PERFORM "pawl".commit_as(true);

  IF p_is_lossless THEN
    -- Every grant and renewal reads this table. So all that were not durable precede this commit
    -- in the WAL, and a standby that has the declaration has them too.
    LOCK TABLE "pawl".epochs;

    -- A failover that no sidecar has noticed yet is older than the declaration, and keeps its pause.
    PERFORM "pawl".enter_epoch(0);
    UPDATE "pawl".epochs SET is_lossless = true, withdrawal = NULL;
  ELSE
    -- This server may have been restored, or promoted by force. The epoch is not entered, so that
    -- the first call starts the pause of a restore. If a sidecar was faster, its rest starts now.
    UPDATE "pawl".epochs e
    SET is_lossless = false, withdrawal = txid_current(), replaced_at = greatest(e.replaced_at, e.pause_skipped_at),
        history = CASE WHEN EXISTS (SELECT FROM "pawl".canaries) THEN e.history ELSE 'restored' END,
        paused_until = greatest(e.paused_until, "pawl".lost_until(e.pause_skipped_at, "pawl".longest_ttl_ms(e)))
    WHERE e.is_lossless;
  END IF;
END
$$;

-- Completes the withdrawal p_replicated, after which grants need no longer be durable. Returns the
-- withdrawal that is still pending, or null.
--
-- The wait of a withdrawal's commit may have been cancelled, so that the standby still has the
-- declaration. Only a client can tell that a commit was replicated. A sidecar therefore makes this
-- durable call twice: first with null, and then with the result of the first call.
CREATE OR REPLACE FUNCTION "pawl".confirm_withdrawal(p_replicated bigint) RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
  v_pending bigint;
BEGIN
  UPDATE "pawl".epochs e SET withdrawal = nullif(e.withdrawal, p_replicated) RETURNING e.withdrawal INTO v_pending;
  RETURN coalesce(v_pending::text, 'null');
END
$$;

-- Returns whether the floor may follow a clock that shows this time. Tokens run out in the year 2248,
-- and a floor beyond that would refuse every key, even after the clock was corrected.
CREATE OR REPLACE FUNCTION "pawl".is_in_token_range(p_now timestamptz) RETURNS boolean
LANGUAGE sql IMMUTABLE AS $$ SELECT p_now < timestamptz '2200-01-01 00:00Z' $$;

-- Returns how far the floor and each key's token skip ahead in a new epoch, at least. Tokens keep
-- increasing if the previous epoch has lost fewer grants of one key than this.
CREATE OR REPLACE FUNCTION "pawl".epoch_skip() RETURNS bigint
LANGUAGE sql IMMUTABLE AS $$ SELECT 65536::bigint $$;

-- Returns p_epoch with a floor above the tokens that may have been lost. There are two bounds:
--
-- * Tokens that followed the floor are covered by the skip, plus half of the time that has passed.
--   That is more than raise_floor can have added, and a later restore of the same backup gets a
--   higher floor.
-- * Tokens that followed the clock are covered by a lead on the latest time that is known. This
--   lead does not add up over several epochs, because pawl_guard refuses tokens from the far future.
CREATE OR REPLACE FUNCTION "pawl".skip_floor(p_epoch "pawl".epochs, p_now timestamptz) RETURNS "pawl".epochs
LANGUAGE plpgsql STABLE AS $$
DECLARE
  c_lead CONSTANT interval := interval '70 minutes';
  v_now CONSTANT timestamptz := CASE WHEN "pawl".is_in_token_range(p_now) THEN p_now ELSE p_epoch.floor_raised_at END;
BEGIN
  p_epoch.token_floor := greatest(
    p_epoch.token_floor + "pawl".epoch_skip() + "pawl".milliseconds(v_now - p_epoch.floor_raised_at) / 2,
    "pawl".microseconds(greatest(v_now, p_epoch.floor_raised_at) + c_lead) / 1000);
  p_epoch.floor_raised_at := v_now;
  RETURN p_epoch;
END
$$;

-- Returns the next millisecond of which a key has no token yet.
--
-- If the key's row has no token yet, the floor must have been read after that row was locked. An
-- earlier floor may not cover a row that the purge has deleted since.
CREATE OR REPLACE FUNCTION "pawl".next_token(p_last bigint, p_last_epoch integer, p_epoch integer, p_floor bigint, p_now_us bigint)
RETURNS bigint LANGUAGE sql IMMUTABLE AS $$
  SELECT greatest(p_last + 1 + abs(p_epoch - p_last_epoch) * "pawl".epoch_skip(), p_floor + 1, p_now_us / 1000)
$$;

-- Returns the first fencing token of the block that a key's next hold gets, or null if it gets all
-- of the millisecond p_next, which is the result of next_token.
--
-- A hold gets a block only if the key is busy. After a recovery, tokens are ahead of the clock for
-- an hour, so a key also counts as idle if it was uncontended and not granted for 2 ms. Its tokens
-- then gain nothing on the clock, and a retained key need not be acquired again for every block.
CREATE OR REPLACE FUNCTION "pawl".next_block(p_lock "pawl".locks, p_next bigint, p_now timestamptz) RETURNS bigint
LANGUAGE plpgsql STABLE AS $$
DECLARE
  v_last CONSTANT bigint := (p_lock.additions ->> 'block')::bigint;
BEGIN
  IF p_next > p_lock.token + 1 OR p_lock.token < "pawl".microseconds(p_now) / 1000
    OR (NOT p_lock.has_others AND p_lock.since < p_now - interval '2 ms') THEN
    RETURN NULL;
  END IF;

  RETURN CASE WHEN v_last / 1024 = p_lock.token AND v_last % 1024 < 1024 - 32 THEN v_last + 32 ELSE p_next * 1024 + 32 END;
END
$$;
-- Pawl's schema: helper functions.
--
-- The server only inlines a SQL function if its body is no more volatile than declared, and if the
-- function is not declared STRICT while its body is not strict. Any other SQL function is planned
-- again in every transaction, which takes longer than the call itself.
--
-- A function that reads a table must be VOLATILE, which is the default, so that it takes a snapshot
-- after it has waited for that table. A STABLE one keeps the snapshot of the calling statement, to
-- which a table looks empty if ALTER TABLE or REPACK has rewritten it in the meantime.

-- Returns the response of a call, unless a sidecar with the SQL of p_revision may not use the schema.
-- It then fails, which rolls the call back. The check comes after the call, so that it also sees an
-- upgrade that was committed in the meantime.
--
-- It also fails above READ COMMITTED. The whole call then has one snapshot from before its locks,
-- and could grant a key that is held.
CREATE OR REPLACE FUNCTION "pawl".check_revision(p_revision integer, p_response text) RETURNS text
LANGUAGE plpgsql STABLE AS $$
BEGIN
  IF p_revision NOT BETWEEN "pawl".min_revision() AND "pawl".revision() THEN
    RAISE EXCEPTION 'the schema "pawl" supports revisions % to %, but the sidecar uses revision %',
      "pawl".min_revision(), "pawl".revision(), p_revision
      USING ERRCODE = CASE WHEN p_revision > "pawl".revision() THEN 'PW002' ELSE 'PW001' END;
  END IF;
  IF current_setting('transaction_isolation') IN ('repeatable read', 'serializable') THEN
    RAISE EXCEPTION 'Pawl needs the isolation level read committed, but the transaction has %',
      current_setting('transaction_isolation') USING ERRCODE = 'PW005';
  END IF;

  RETURN p_response;
END
$$;

-- Converts a timestamp to microseconds since the Unix epoch. It uses date_part because extract
-- computes with numeric values, which is slower.
CREATE OR REPLACE FUNCTION "pawl".microseconds(p_at timestamptz) RETURNS bigint
LANGUAGE sql STABLE STRICT AS $$ SELECT (date_part('epoch', p_at) * 1000000)::bigint $$;

-- Converts an interval to milliseconds, rounding up. A negative interval becomes 0.
CREATE OR REPLACE FUNCTION "pawl".milliseconds(p_span interval) RETURNS bigint
LANGUAGE sql IMMUTABLE AS $$
  SELECT CASE WHEN p_span < interval '0' THEN 0 ELSE ceil(date_part('epoch', p_span) * 1000)::bigint END
$$;

-- Returns the id of a key's row, which is a hash of the schema, scope and key.
CREATE OR REPLACE FUNCTION "pawl".hash_key(p_scope text, p_key text) RETURNS bigint
LANGUAGE sql IMMUTABLE AS $$ SELECT hashtextextended('"pawl"' || chr(10) || p_scope || chr(10) || p_key, 0) $$;

-- Returns when an exclusive hold expires, taking its heartbeat into account.
CREATE OR REPLACE FUNCTION "pawl".ends_at(p_expires_at timestamptz, p_heartbeat bigint) RETURNS timestamptz
LANGUAGE plpgsql AS $$
BEGIN
  IF p_heartbeat IS NULL THEN
    RETURN p_expires_at;
  END IF;

  RETURN greatest(p_expires_at, (SELECT p.expires_at FROM "pawl".heartbeats p WHERE p.id = p_heartbeat));
END
$$;

-- Locks the key's row until the end of the transaction, and creates the row if it is missing. In
-- case of a hash collision, the returned row belongs to a different key.
CREATE OR REPLACE FUNCTION "pawl".lock_row(p_scope text, p_key text) RETURNS "pawl".locks
LANGUAGE plpgsql AS $$
DECLARE
  v_id CONSTANT bigint := "pawl".hash_key(p_scope, p_key);
  v_lock "pawl".locks;
BEGIN
  LOOP
    SELECT l.* INTO v_lock FROM "pawl".locks l WHERE l.id = v_id FOR UPDATE;
    EXIT WHEN FOUND;
    INSERT INTO "pawl".locks AS l (id, scope, key) VALUES (v_id, p_scope, p_key)
      ON CONFLICT (id) DO NOTHING RETURNING l.* INTO v_lock;
    EXIT WHEN FOUND;
  END LOOP;

  RETURN v_lock;
END
$$;

-- Returns why a hold that has not expired refuses other attempts.
CREATE OR REPLACE FUNCTION "pawl".hold_reason(p_hold uuid, p_vacancy text) RETURNS text
LANGUAGE sql IMMUTABLE AS $$
  SELECT CASE WHEN p_hold = '00000000-0000-0000-0000-000000000000' THEN 'min_hold' ELSE coalesce(p_vacancy, 'held') END
$$;

-- Encodes a holder for a response. Returns null if there is no owner.
--
-- p_token is the hold's first fencing token.
CREATE OR REPLACE FUNCTION "pawl".holder(
  p_owner text, p_shared boolean, p_token bigint, p_held_for interval, p_left interval, p_idle boolean, p_reason text
) RETURNS json LANGUAGE sql STABLE AS $$
  SELECT CASE WHEN p_owner IS NOT NULL THEN json_build_array(
    p_owner, p_shared, p_token, "pawl".milliseconds(p_held_for), "pawl".milliseconds(p_left), p_idle, p_reason) END
$$;

-- Lists all current holds, for administrators. fencing_token is that of a hold's first lease, as
-- applications and logs see it. The hold's later leases count up from there.
DO $$
BEGIN
  -- Replacing the view locks it, so only one that does not know blocks is replaced.
  IF pg_get_viewdef(to_regclass('"pawl".holds')) LIKE '%''block''%' THEN
    RETURN;
  END IF;

  CREATE OR REPLACE VIEW "pawl".holds AS
  SELECT h.* FROM (
    SELECT l.scope, l.key, false AS is_shared, l.owner,
           greatest(l.token * 1024, (l.additions ->> 'block')::bigint) AS fencing_token, l.since,
           "pawl".ends_at(l.expires_at, l.heartbeat) AS expires_at, l.may_idle, l.id, "pawl".hold_reason(l.hold, l.vacancy) AS reason
    FROM "pawl".locks l WHERE l.hold IS NOT NULL
    UNION ALL
    SELECT l.scope, l.key, true, s.owner, greatest(s.token * 1024, (s.additions ->> 'block')::bigint), s.since,
           s.expires_at, false, l.id, "pawl".hold_reason(s.hold, s.vacancy)
    FROM "pawl".sharers s JOIN "pawl".locks l ON l.id = s.lock_id
  ) h WHERE h.expires_at > clock_timestamp();
EXCEPTION WHEN lock_not_available THEN
  -- A dump or an open transaction uses the old view, which must not keep the upgrade out.
  RAISE WARNING 'the view "pawl".holds is in use and was not replaced: run this SQL again later';
END
$$;

-- A beat does not read the rows of its holds, so it would not notice if an administrator deleted
-- one. This trigger therefore stops the deleted hold's heartbeat, which makes the sidecar renew its
-- holds individually. TRUNCATE provides no row, so it stops all heartbeats.
CREATE OR REPLACE FUNCTION "pawl".stop_heartbeat() RETURNS trigger
LANGUAGE plpgsql AS $$
BEGIN
  UPDATE "pawl".heartbeats p SET is_stopped = true WHERE NOT p.is_stopped AND p.id = coalesce(OLD.heartbeat, p.id);
  RETURN NULL;
END
$$;

DO $$
BEGIN
  -- Existing triggers are not replaced, because that would lock the table and block all calls.
  IF NOT EXISTS (SELECT FROM pg_trigger t WHERE t.tgrelid = '"pawl".locks'::regclass AND t.tgname = 'deleted') THEN
    CREATE TRIGGER deleted AFTER DELETE ON "pawl".locks FOR EACH ROW WHEN (OLD.heartbeat IS NOT NULL)
    EXECUTE FUNCTION "pawl".stop_heartbeat();
    CREATE TRIGGER truncated AFTER TRUNCATE ON "pawl".locks EXECUTE FUNCTION "pawl".stop_heartbeat();
  END IF;
END
$$;
-- Pawl's schema: the queue of a key.
--
-- A key's entries are only changed while its row in the table locks is locked.

-- Creates or refreshes the entry of an attempt.
CREATE OR REPLACE FUNCTION "pawl".enqueue(
  p_lock "pawl".locks, p_hold uuid, p_shared boolean, p_channel text, p_since timestamptz, p_keep_until timestamptz
) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  IF NOT p_lock.has_others THEN
    UPDATE "pawl".locks l SET has_others = true WHERE l.id = p_lock.id;
  END IF;

  -- Use the attempt's own row, or else a vacant one, or else a new one.
  INSERT INTO "pawl".waiters (lock_id, number, hold, is_shared, channel, since, keep_until, heartbeat)
  SELECT p_lock.id,
         coalesce(min(w.number) FILTER (WHERE w.hold = p_hold), min(w.number) FILTER (WHERE w.hold IS NULL), max(w.number) + 1, 1),
         p_hold, p_shared, p_channel, p_since, p_keep_until, p_lock.heartbeat
  FROM "pawl".waiters w WHERE w.lock_id = p_lock.id
  ON CONFLICT (lock_id, number) DO UPDATE
  SET hold = excluded.hold, is_shared = excluded.is_shared, channel = excluded.channel, since = excluded.since,
      keep_until = excluded.keep_until, heartbeat = excluded.heartbeat;
END
$$;

-- Ends the entry of p_hold, which may be null, and all entries of the key that have expired.
CREATE OR REPLACE FUNCTION "pawl".dequeue(p_id bigint, p_hold uuid, p_now timestamptz) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
  UPDATE "pawl".waiters w SET hold = NULL, keep_until = '-infinity', heartbeat = NULL
  WHERE w.lock_id = p_id AND w.hold IS NOT NULL AND (w.hold = p_hold OR w.keep_until <= p_now);
END
$$;

-- Returns the number of entries ahead of an attempt that has waited since p_since. If a free key is
-- reserved for some of them, reserved_until is the earliest expiry among those.
--
-- It may be STABLE although it reads a table, because it is inlined into the calling statement.
CREATE OR REPLACE FUNCTION "pawl".entries_ahead(
  p_id bigint, p_hold uuid, p_shared boolean, p_fifo boolean, p_since timestamptz, p_now timestamptz
) RETURNS TABLE (total bigint, reserved_until timestamptz) LANGUAGE sql STABLE AS $$
  SELECT count(*), min(w.keep_until) FILTER (WHERE CASE WHEN p_shared THEN NOT w.is_shared ELSE p_fifo END)
  FROM "pawl".waiters w
  WHERE w.lock_id = p_id AND w.hold <> p_hold AND w.keep_until > p_now AND (w.since, w.hold) < (p_since, p_hold)
$$;

-- Returns the oldest waiter that a hold blocks, as [is_shared, age_ms].
CREATE OR REPLACE FUNCTION "pawl".wanted(p_id bigint, p_hold uuid, p_shared boolean, p_now timestamptz) RETURNS json
LANGUAGE plpgsql AS $$
BEGIN
  RETURN (
    SELECT json_build_array(w.is_shared, "pawl".milliseconds(p_now - w.since)) FROM "pawl".waiters w
    WHERE w.lock_id = p_id AND w.hold <> p_hold AND NOT (w.is_shared AND p_shared) AND w.keep_until > p_now
    ORDER BY w.since, w.hold LIMIT 1
  );
END
$$;

-- Returns an object with the result of wanted for each hold of a heartbeat that blocks a waiter.
--
-- It must use the indexes. If all waiters are blocked by one other heartbeat, the statistics would
-- make the planner read them all.
CREATE OR REPLACE FUNCTION "pawl".wanted_holds(p_heartbeat bigint, p_now timestamptz) RETURNS json
LANGUAGE plpgsql SET enable_seqscan = off AS $$
DECLARE
  v_ids CONSTANT bigint[] := ARRAY(SELECT w.lock_id FROM "pawl".waiters w WHERE w.heartbeat = p_heartbeat AND w.keep_until > p_now);
BEGIN
  RETURN (
    SELECT coalesce(json_strip_nulls(json_object_agg(replace(l.hold::text, '-', ''), "pawl".wanted(l.id, l.hold, false, p_now))), '{}')
    FROM "pawl".locks l WHERE l.id = ANY (v_ids) AND l.heartbeat = p_heartbeat AND l.hold IS NOT NULL
  );
END
$$;

-- Notifies the waiters at the head of the queue that the key may be free for them.
CREATE OR REPLACE FUNCTION "pawl".wake(p_id bigint, p_now timestamptz) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
  v_waiter "pawl".waiters;
  v_key text;
  v_has_holders boolean;
BEGIN
  SELECT l.key, EXISTS (SELECT FROM "pawl".sharers s WHERE s.lock_id = p_id AND s.expires_at > p_now)
  INTO v_key, v_has_holders FROM "pawl".locks l
  WHERE l.id = p_id AND l.has_others AND (l.hold IS NULL OR "pawl".ends_at(l.expires_at, l.heartbeat) <= p_now);
  IF NOT FOUND THEN
    RETURN;
  END IF;

  FOR v_waiter IN
    SELECT w.* FROM "pawl".waiters w
    WHERE w.lock_id = p_id AND w.keep_until > p_now ORDER BY w.since, w.hold LIMIT 100
  LOOP
    EXIT WHEN NOT v_waiter.is_shared AND v_has_holders;
    PERFORM pg_notify(v_waiter.channel, 'T ' || v_key) WHERE v_waiter.channel NOT LIKE '-%';
    EXIT WHEN NOT v_waiter.is_shared;
    v_has_holders := true;
  END LOOP;
END
$$;

-- Notifies the sidecars whose holds block a new waiter that their key is wanted.
CREATE OR REPLACE FUNCTION "pawl".notify_holders(
  p_lock "pawl".locks, p_shared boolean, p_age_ms bigint, p_channel text, p_now timestamptz
) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  PERFORM pg_notify(h.channel, concat_ws(
    ' ', 'W', CASE WHEN p_shared THEN 's' ELSE 'x' END, p_age_ms, p_lock.key))
  FROM (
    SELECT p_lock.channel WHERE p_lock.hold IS NOT NULL AND p_lock.expires_at > p_now
    UNION
    (SELECT s.channel FROM "pawl".sharers s
     WHERE s.lock_id = p_lock.id AND s.expires_at > p_now AND NOT p_shared LIMIT 100)
  ) h
  WHERE h.channel <> p_channel AND h.channel NOT LIKE '-%';
END
$$;

-- The fast path of a waiter's repeated request. It locks and writes nothing, and responds as
-- acquire_any would if the key is held exclusively or reserved for another waiter. It returns null,
-- so that acquire_any decides, in every other case and whenever the entry has to be written.
--
-- An entry is normally refreshed once a sixth of its ttl has passed. Behind a hold that is older
-- than that ttl, such as a leader's, that waits for c_idle_refresh or the entry's last sixth. The
-- longer entries that sidecars ask of a slow server thus keep their margin. refresh_ms tells the
-- sidecar when to call at the latest. No entry lasts longer than the ttl that its sidecar asked for.
CREATE OR REPLACE FUNCTION "pawl".poll_queue(
  p_scope text, p_key text, p_hold uuid, p_ttl_ms bigint, p_shared boolean, p_fifo boolean, p_age_ms bigint, p_keep_ms bigint
) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
  c_ms CONSTANT interval := interval '1 millisecond';
  -- The age that a request reports varies with the network's delay.
  c_age_tolerance CONSTANT interval := 5 * c_ms;
  c_idle_refresh CONSTANT interval := 2500 * c_ms;
  v_epoch CONSTANT "pawl".epochs := "pawl".enter_epoch(p_ttl_ms);
  v_id CONSTANT bigint := "pawl".hash_key(p_scope, p_key);
  v_now CONSTANT timestamptz := clock_timestamp();
  v_keep CONSTANT interval := p_keep_ms * c_ms;
  v_min_left interval := v_keep * 5 / 6;
  v_reason text := 'reserved';
  v_holder json;
  v_until timestamptz;
  r record;
BEGIN
  -- A single statement, so that the key and its queue are from one snapshot.
  SELECT l.*, "pawl".ends_at(l.expires_at, l.heartbeat) AS ends_at, w.keep_until - v_now AS entry_left, a.total, a.reserved_until
  INTO r
  FROM "pawl".locks l, "pawl".waiters w, "pawl".entries_ahead(v_id, p_hold, p_shared, p_fifo, w.since, v_now) a
  WHERE l.id = v_id AND l.has_others AND l.hold IS DISTINCT FROM p_hold
    AND w.lock_id = v_id AND w.hold = p_hold AND w.since <= v_now - p_age_ms * c_ms + c_age_tolerance
    AND NOT EXISTS (SELECT FROM "pawl".sharers s WHERE s.lock_id = v_id);
  IF NOT FOUND OR v_epoch.paused_until > v_now THEN
    RETURN NULL;
  END IF;

  IF r.hold IS NULL THEN
    v_until := r.reserved_until;
  ELSIF r.ends_at > v_now THEN
    v_until := r.ends_at;
    v_reason := "pawl".hold_reason(r.hold, r.vacancy);
    v_holder := "pawl".holder(r.owner, false, greatest(r.token * 1024, (r.additions ->> 'block')::bigint), v_now - r.since,
                              r.ends_at - v_now, r.may_idle, v_reason);
    IF r.since < v_now - v_keep THEN
      v_min_left := least(v_min_left, greatest(v_keep / 6, v_keep - c_idle_refresh));
    END IF;
  END IF;
  IF v_until IS NULL OR r.entry_left NOT BETWEEN v_min_left AND v_keep THEN
    RETURN NULL;
  END IF;

  RETURN json_build_object(
    'reason', v_reason, 'holder', v_holder, 'host', CASE WHEN v_holder IS NOT NULL THEN r.additions -> 'host' END, 'ahead', r.total,
    'retry_ms', "pawl".milliseconds(v_until - v_now), 'refresh_ms', "pawl".milliseconds(r.entry_left - v_keep / 7),
    'now_us', "pawl".microseconds(v_now))::text;
END
$$;
-- Pawl's schema: the functions that sidecars call for a key.
--
-- Each call is a single statement, and therefore one transaction. It locks the key's row before it
-- reads anything else, and then reads the clock. Parameters whose names end in _ms are
-- milliseconds, and those that end in _us are microseconds since the Unix epoch. Results are JSON,
-- returned as text.
--
-- The caller sets the commit mode (see commit_as), the search_path, and the lock_timeout, which
-- limits how long a call waits for a locked row. It passes each result through check_revision.
-- A grant stores the setting pawl.host, unless it is empty.
--
-- A call for an exclusive hold also names the millisecond of its token, so that it cannot act on a
-- later grant with the same id. That needs a loss of data, after which the millisecond has skipped.
-- In a response, "token" is that millisecond, and "first" is the hold's first fencing token.

-- The fast path: grants an exclusive hold if the key is free and uncontended. Otherwise it returns
-- null, and acquire_any decides. That includes a key that has or needs a block (see next_block).
--
-- The grant is a single statement, because each additional one would cost as much as the row update
-- itself. The conditions on the key are in the ON CONFLICT clause, which locks the existing row and
-- reads its latest version. The hold's ttl counts from before any wait for that row.
--
-- The epoch is read as in enter_epoch. The fast path is disabled for an hour after a promotion or a
-- restore, because the recovery pause may then depend on the caller's maximum ttl (see lost_until).
CREATE OR REPLACE FUNCTION "pawl".acquire_free(
  p_scope text, p_key text, p_hold uuid, p_ttl_ms bigint, p_idle boolean, p_owner text, p_channel text, p_not_after_us bigint
) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
  v_now CONSTANT timestamptz := clock_timestamp();
  v_now_us CONSTANT bigint := "pawl".microseconds(v_now);
  v_token bigint;
  v_before bigint;
BEGIN
  INSERT INTO "pawl".locks AS l (id, scope, key, token, epoch, hold, owner, channel, since, expires_at, may_idle, additions)
  SELECT "pawl".hash_key(p_scope, p_key), p_scope, p_key, "pawl".next_token(0, 1, e.number, e.token_floor, v_now_us), e.number,
         p_hold, p_owner, p_channel, v_now, v_now + p_ttl_ms * interval '1 millisecond', p_idle,
         CASE WHEN current_setting('pawl.host', true) <> '' THEN jsonb_build_object('host', current_setting('pawl.host', true)) END
  FROM "pawl".epochs e
  WHERE e.canary = (SELECT m.xmin FROM "pawl".canaries m WHERE m.system = current_setting('pawl.system', true) LIMIT 1)
    AND e.paused_until <= v_now AND e.replaced_at <= v_now - interval '61 minutes' AND e.max_used_ttl_ms >= p_ttl_ms
    AND v_now_us <= p_not_after_us AND "pawl".honour_lossless(e)
  ON CONFLICT (id) DO UPDATE
  SET token = greatest("pawl".next_token(l.token, l.epoch, excluded.epoch, 0, v_now_us), excluded.token), token_before = l.token,
      epoch = excluded.epoch, hold = excluded.hold, owner = excluded.owner, channel = excluded.channel, since = excluded.since,
      expires_at = excluded.expires_at, may_idle = excluded.may_idle, vacancy = NULL,
      additions = coalesce((l.additions - 'break') || excluded.additions, excluded.additions,
                           nullif(l.additions - 'break' - 'host', '{}'))
  WHERE l.hold IS NULL AND l.heartbeat IS NULL AND NOT l.has_others AND l.abandoned_until <= excluded.since
    AND l.key = excluded.key AND l.scope = excluded.scope
    AND (l.token < v_now_us / 1000 OR l.since < v_now - interval '2 ms') AND l.additions -> 'block' IS NULL
  RETURNING l.token, coalesce(l.token_before, 0) INTO v_token, v_before;
  IF NOT FOUND THEN
    RETURN NULL;
  END IF;

  -- The row had no token, so read the floor again (see next_token).
  IF v_before = 0 THEN
    IF v_token <= (SELECT e.token_floor FROM "pawl".epochs e) THEN
      UPDATE "pawl".locks l SET token = (SELECT e.token_floor + 1 FROM "pawl".epochs e)
      WHERE l.id = "pawl".hash_key(p_scope, p_key) RETURNING l.token INTO v_token;
    END IF;
  END IF;

  RETURN format('{"token":%s,"before":%s,"now_us":%s}', v_token, v_before, v_now_us);
END
$$;

-- Removes a hold from a key whose row is already locked. Returns whether the hold was still valid.
--
-- An expired hold is kept, because the lock delay counts from its expiry. It is detached from its
-- heartbeat, though, because a beat in flight may still extend that. A null p_token matches any
-- grant.
CREATE OR REPLACE FUNCTION "pawl".release_hold(p_id bigint, p_hold uuid, p_token bigint) RETURNS boolean
LANGUAGE plpgsql AS $$
DECLARE
  v_now CONSTANT timestamptz := clock_timestamp();
  v_was_owner boolean;
BEGIN
  UPDATE "pawl".locks l
  SET hold = CASE WHEN "pawl".ends_at(l.expires_at, l.heartbeat) <= v_now THEN l.hold END,
      expires_at = least("pawl".ends_at(l.expires_at, l.heartbeat), v_now), heartbeat = NULL
  WHERE l.id = p_id AND l.hold = p_hold AND l.token = coalesce(p_token, l.token) RETURNING l.hold IS NULL INTO v_was_owner;
  IF FOUND THEN
    RETURN v_was_owner;
  END IF;

  DELETE FROM "pawl".sharers s WHERE s.lock_id = p_id AND s.hold = p_hold AND s.expires_at > v_now;
  RETURN FOUND;
END
$$;

-- Gives an existing hold its key's next token, and returns its first fencing token. The key's row
-- must be locked.
CREATE OR REPLACE FUNCTION "pawl".replace_token(p_id bigint, p_hold uuid, p_epoch "pawl".epochs, p_now timestamptz) RETURNS bigint
LANGUAGE plpgsql AS $$
DECLARE
  v_lock "pawl".locks;
  v_token bigint;
  v_first bigint;
  v_block jsonb;
BEGIN
  SELECT l.* INTO v_lock FROM "pawl".locks l WHERE l.id = p_id;
  v_token := "pawl".next_token(v_lock.token, v_lock.epoch, p_epoch.number, p_epoch.token_floor, "pawl".microseconds(p_now));
  v_first := "pawl".next_block(v_lock, v_token, p_now);
  v_token := coalesce(v_first / 1024, v_token);
  v_block := CASE WHEN v_first IS NOT NULL THEN jsonb_build_object('block', v_first) END;

  UPDATE "pawl".locks l
  SET token = v_token, epoch = p_epoch.number, additions = coalesce(l.additions || v_block, v_block, nullif(l.additions - 'block', '{}'))
  WHERE l.id = p_id;
  IF NOT FOUND THEN
    RETURN NULL;
  END IF;

  UPDATE "pawl".sharers s
  SET token = v_token, additions = coalesce(s.additions || v_block, v_block, nullif(s.additions - 'block', '{}'))
  WHERE s.lock_id = p_id AND s.hold = p_hold;
  RETURN coalesce(v_first, v_token * 1024);
END
$$;

-- Requests a hold in either mode, whatever the state of the key. Returns one of:
-- * a token, if the hold is granted
-- * the reason, the holder and the position in the queue, if the key is busy
-- * the error "late", if the call arrived after p_not_after_us or its attempt was abandoned
-- * the error "collision", if another key has the same hash
--
-- p_age_ms and p_keep_ms are the age and ttl of the queue entry to create if the key is busy. Both
-- are null for an attempt that does not wait. p_idle says whether the sidecar may retain the hold
-- without a lease. A channel that starts with "-" belongs to a sidecar that cannot receive
-- notifications.
CREATE OR REPLACE FUNCTION "pawl".acquire_any(
  p_scope text, p_key text, p_hold uuid, p_ttl_ms bigint, p_idle boolean, p_owner text, p_channel text, p_not_after_us bigint,
  p_shared boolean, p_fifo boolean, p_age_ms bigint, p_keep_ms bigint, p_lock_delay_ms bigint
) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
  c_ms CONSTANT interval := interval '1 millisecond';
  v_epoch CONSTANT "pawl".epochs := "pawl".enter_epoch(p_ttl_ms);
  v_lock "pawl".locks := "pawl".lock_row(p_scope, p_key);
  v_now CONSTANT timestamptz := clock_timestamp();
  v_now_us CONSTANT bigint := "pawl".microseconds(v_now);
  v_expires_at CONSTANT timestamptz := v_now + p_ttl_ms * c_ms;
  v_is_paused CONSTANT boolean := v_epoch.paused_until > v_now;
  v_holder "pawl".sharers;
  v_token bigint;
  v_first bigint;
  v_additions jsonb;
  v_lost_at timestamptz;
  v_holder_reason text;
  v_reason text;
  v_until timestamptz;
  v_since timestamptz := v_now - coalesce(p_age_ms, 0) * c_ms;
  v_kept timestamptz;
  v_is_abandoned boolean;
  v_has_sharers boolean := false;
  v_has_waiters boolean := false;
  v_has_expired boolean;
  v_ahead bigint := 0::bigint;
BEGIN
  IF v_lock.key <> p_key OR v_lock.scope <> p_scope THEN
    RETURN '{"error":"collision"}';
  END IF;

  IF v_lock.abandoned_until > v_now THEN
    v_is_abandoned := EXISTS (SELECT FROM "pawl".abandoned a WHERE a.hold = p_hold);
  END IF;
  IF v_now_us > p_not_after_us OR v_is_abandoned THEN
    RETURN json_build_object('error', 'late', 'now_us', v_now_us)::text;
  END IF;

  -- Before taking over a hold whose heartbeat has expired, stop that heartbeat. The update waits
  -- for any beat in flight, and no later beat can succeed. A heartbeat without a hold means that an
  -- administrator removed the hold. It is stopped too, so that its sidecar notices.
  IF v_lock.heartbeat IS NOT NULL THEN
    IF v_lock.hold IS NULL OR v_lock.expires_at <= v_now THEN
      UPDATE "pawl".heartbeats p SET is_stopped = true
      WHERE p.id = v_lock.heartbeat AND NOT p.is_stopped AND (v_lock.hold IS NULL OR p.expires_at <= v_now);
    END IF;
    v_lock.expires_at := "pawl".ends_at(v_lock.expires_at, v_lock.heartbeat);
  END IF;

  -- Check the exclusive hold. If it already belongs to this attempt, the earlier response may have
  -- been lost, so extend it and return its token again. That is unsafe during a recovery pause: the
  -- hold may have expired by the clock of a former primary, which has then granted the key again.
  IF v_lock.hold = p_hold AND v_lock.expires_at > v_now AND NOT v_is_paused THEN
    UPDATE "pawl".locks l SET expires_at = greatest(l.expires_at, v_expires_at), owner = p_owner, channel = p_channel
    WHERE l.id = v_lock.id RETURNING l.token, greatest(l.token * 1024, (l.additions ->> 'block')::bigint) INTO v_token, v_first;
  ELSIF v_lock.hold IS NOT NULL AND v_lock.expires_at > v_now THEN
    v_holder := (v_lock.id, v_lock.hold, v_lock.token, v_lock.owner, v_lock.channel, v_lock.since, v_lock.expires_at,
                 v_lock.vacancy, v_lock.additions);
  ELSIF v_lock.hold NOT IN (p_hold, '00000000-0000-0000-0000-000000000000') THEN
    v_lost_at := v_lock.expires_at;
  END IF;

  IF v_lock.has_others THEN
    SELECT min(w.since) FILTER (WHERE w.hold = p_hold AND w.keep_until > v_now),
           coalesce(bool_or(w.hold <> p_hold AND w.keep_until > v_now), false), bool_or(w.keep_until <= v_now),
           EXISTS (SELECT FROM "pawl".sharers s WHERE s.lock_id = v_lock.id)
    INTO v_kept, v_has_waiters, v_has_expired, v_has_sharers
    FROM "pawl".waiters w WHERE w.lock_id = v_lock.id AND w.hold IS NOT NULL;
  END IF;

  IF v_has_sharers AND v_token IS NULL THEN
    -- A concurrent renewal may be extending a hold that looks expired, so lock the rows before
    -- reading them.
    SELECT greatest(v_lost_at, max(s.expires_at)) INTO v_lost_at FROM (
      SELECT x.expires_at FROM "pawl".sharers x
      WHERE x.lock_id = v_lock.id AND x.expires_at <= v_now AND x.hold <> p_hold FOR UPDATE
    ) s;
    UPDATE "pawl".sharers s SET expires_at = greatest(s.expires_at, v_expires_at), owner = p_owner, channel = p_channel
    WHERE s.lock_id = v_lock.id AND s.hold = p_hold AND s.expires_at > v_now AND NOT v_is_paused
    RETURNING s.token, greatest(s.token * 1024, (s.additions ->> 'block')::bigint) INTO v_token, v_first;
    IF NOT p_shared AND v_holder.hold IS NULL THEN
      SELECT s.* INTO v_holder FROM "pawl".sharers s
      WHERE s.lock_id = v_lock.id AND s.hold <> p_hold AND s.expires_at > v_now
      ORDER BY s.vacancy IS NULL DESC, s.expires_at DESC LIMIT 1;
    END IF;
  END IF;

  IF v_token IS NOT NULL THEN
    -- If this server's clock is behind, a hold of an earlier epoch can outlast the pause, and its
    -- token may be below that of a lost grant. A hold with a heartbeat keeps its token, though: it
    -- was renewed, so its sidecar has the grant, and this request is a late copy.
    --
    -- If another shared hold has since moved the key to this epoch, the key's token has skipped
    -- ahead. A shared hold that is over a minute older than another looks the same, but its calls
    -- name no token, so a new one does no harm.
    IF v_lock.heartbeat IS NULL AND (v_lock.epoch <> v_epoch.number OR v_lock.token > v_token + "pawl".epoch_skip()) THEN
      v_first := "pawl".replace_token(v_lock.id, p_hold, v_epoch, v_now);
    END IF;

    -- The attempt has queued if a recovery pause refused one of its repeats.
    IF v_kept IS NOT NULL THEN
      PERFORM "pawl".dequeue(v_lock.id, p_hold, v_now);
    END IF;

    RETURN json_build_object('token', v_first / 1024, 'first', v_first, 'now_us', v_now_us,
                             'wanted', "pawl".wanted(v_lock.id, p_hold, p_shared, v_now))::text;
  END IF;

  -- The epoch's recovery pause comes first, because a hold that is still listed then may have been
  -- released by a commit that was lost. After that come the holder and the lock delay.
  v_holder_reason := "pawl".hold_reason(v_holder.hold, v_holder.vacancy);
  IF v_is_paused THEN
    v_reason := 'recovering';
    v_until := v_epoch.paused_until;
  ELSIF v_holder.hold IS NOT NULL THEN
    v_reason := v_holder_reason;
    v_until := v_holder.expires_at;
  ELSIF v_lost_at + p_lock_delay_ms * c_ms > v_now THEN
    v_reason := 'lock_delay';
    v_until := v_lost_at + p_lock_delay_ms * c_ms;
  END IF;

  -- Check the queue. A repeated request can make its entry older but never younger, because network
  -- delay makes the reported age too low.
  v_since := least(v_kept, v_since);
  IF v_has_expired THEN
    PERFORM "pawl".dequeue(v_lock.id, NULL, v_now);
  END IF;
  IF v_has_waiters THEN
    SELECT a.total, coalesce(v_reason, 'reserved'), coalesce(v_until, a.reserved_until) INTO v_ahead, v_reason, v_until
    FROM "pawl".entries_ahead(v_lock.id, p_hold, p_shared, p_fifo, v_since, v_now) a;
  END IF;

  -- v_until is now the time at which the attempt stops being blocked, or null if it can be granted.
  -- Remove its queue entry if it is granted or no longer waits.
  IF v_kept IS NOT NULL AND (v_until IS NULL OR p_age_ms IS NULL) THEN
    PERFORM "pawl".dequeue(v_lock.id, p_hold, v_now);
  END IF;
  IF v_until IS NULL THEN
    v_token := "pawl".next_token(v_lock.token, v_lock.epoch, v_epoch.number, (SELECT e.token_floor FROM "pawl".epochs e), v_now_us);
    v_first := "pawl".next_block(v_lock, v_token, v_now);
    v_token := coalesce(v_first / 1024, v_token);
    v_additions := jsonb_strip_nulls(jsonb_build_object('block', v_first, 'host', nullif(current_setting('pawl.host', true), '')));

    IF v_has_sharers THEN
      DELETE FROM "pawl".sharers s WHERE s.lock_id = v_lock.id AND s.expires_at <= v_now;
    END IF;
    UPDATE "pawl".locks l
    SET token = v_token, token_before = l.token, epoch = v_epoch.number, hold = CASE WHEN NOT p_shared THEN p_hold END,
        owner = p_owner, channel = p_channel, since = v_now, expires_at = CASE WHEN p_shared THEN v_now ELSE v_expires_at END,
        heartbeat = NULL, may_idle = p_idle, vacancy = NULL, has_others = p_shared OR v_has_waiters,
        additions = nullif(coalesce(l.additions - 'block' - 'break' - 'host', '{}') || v_additions, '{}')
    WHERE l.id = v_lock.id;

    IF p_shared THEN
      INSERT INTO "pawl".sharers (lock_id, hold, token, owner, channel, since, expires_at, additions)
      VALUES (v_lock.id, p_hold, v_token, p_owner, p_channel, v_now, v_expires_at, nullif(v_additions, '{}'));
    END IF;

    RETURN json_build_object('token', v_token, 'first', v_first, 'before', v_lock.token, 'before_first', v_lock.additions -> 'block',
                             'now_us', v_now_us,
                             'wanted', CASE WHEN v_has_waiters THEN "pawl".wanted(v_lock.id, p_hold, p_shared, v_now) END)::text;
  END IF;

  -- The key is busy. Create or refresh the queue entry if the attempt waits.
  IF p_age_ms IS NOT NULL THEN
    PERFORM "pawl".enqueue(v_lock, p_hold, p_shared, p_channel, v_since, v_now + p_keep_ms * c_ms);
    IF v_kept IS NULL AND v_holder.hold IS NOT NULL THEN
      PERFORM "pawl".notify_holders(v_lock, p_shared, p_age_ms, p_channel, v_now);
    END IF;
  ELSIF v_kept IS NOT NULL THEN
    PERFORM "pawl".wake(v_lock.id, v_now);
  END IF;

  RETURN json_build_object(
    'reason', v_reason,
    'holder', "pawl".holder(v_holder.owner, v_holder.hold IS DISTINCT FROM v_lock.hold,
                            greatest(v_holder.token * 1024, (v_holder.additions ->> 'block')::bigint), v_now - v_holder.since,
                            v_holder.expires_at - v_now, coalesce(v_holder.hold = v_lock.hold AND v_lock.may_idle, false),
                            v_holder_reason),
    'host', v_holder.additions -> 'host', 'ahead', v_ahead, 'retry_ms', "pawl".milliseconds(v_until - v_now), 'now_us', v_now_us)::text;
END
$$;

-- Handles a batch of acquires or polls, and returns one result for each request. Besides those of
-- acquire_any, a result can be:
-- * the error "locked", if another transaction has locked the key's row
-- * null, if the request was not reached, and must be sent again
--
-- A batch ends early on a slow server, because renewals wait behind it on its connection, and for
-- the rows that it has locked. It also ends before its response outgrows the server's send buffer
-- (see beat). Apart from new keys, the oldest requests come first, so that none is put off forever.
--
-- It never waits for an existing row of a key, so a locked row delays no other key. It does wait
-- while another call is inserting or deleting the row of a new key. Two batches do not deadlock over
-- those, because both handle them first, in the order of their ids. They can deadlock over the
-- heartbeats of two dead sidecars, in which case one is rolled back after lock_timeout.
CREATE OR REPLACE FUNCTION "pawl".acquire_locks(p_scope text, p_requests json, p_channel text, p_longest_ms bigint) RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
  v_stop_at CONSTANT timestamptz := clock_timestamp() + interval '50 ms';
  v_bytes_left integer := 6800;
  v_responses text[] := array_fill(NULL::text, ARRAY[json_array_length(p_requests)]);
  v_response text;
  r record;
BEGIN
  PERFORM "pawl".enter_epoch(p_longest_ms);

  FOR r IN
    SELECT "pawl".hash_key(p_scope, x.key) AS id, x.*
    FROM ROWS FROM (json_to_recordset(p_requests) AS (
      key text, hold uuid, ttl_ms bigint, idle boolean, owner text, not_after_us bigint, shared boolean, fifo boolean,
      age_ms bigint, keep_ms bigint, lock_delay_ms bigint, poll boolean)) WITH ORDINALITY x
    ORDER BY CASE WHEN x.poll OR (SELECT true FROM "pawl".locks l WHERE l.id = "pawl".hash_key(p_scope, x.key))
                  THEN x.not_after_us - x.ttl_ms * 1000 END NULLS FIRST, 1, x.ordinality
  LOOP
    v_response := CASE WHEN r.poll THEN "pawl".poll_queue(p_scope, r.key, r.hold, r.ttl_ms, r.shared, r.fifo, r.age_ms, r.keep_ms) END;

    IF v_response IS NULL THEN
      PERFORM WHERE NOT EXISTS (SELECT FROM "pawl".locks l WHERE l.id = r.id)
        OR EXISTS (SELECT FROM "pawl".locks l WHERE l.id = r.id FOR UPDATE SKIP LOCKED);
      IF NOT FOUND THEN
        v_response := '{"error":"locked"}';
      ELSIF NOT (r.poll OR r.shared) THEN
        v_response := "pawl".acquire_free(p_scope, r.key, r.hold, r.ttl_ms, r.idle, r.owner, p_channel, r.not_after_us);
      END IF;
    END IF;

    IF v_response IS NULL THEN
      v_response := "pawl".acquire_any(p_scope, r.key, r.hold, r.ttl_ms, r.idle, r.owner, p_channel, r.not_after_us,
                                       r.shared, r.fifo, r.age_ms, r.keep_ms, r.lock_delay_ms);
    END IF;

    v_responses[r.ordinality] := v_response;
    v_bytes_left := v_bytes_left - length(v_response);
    EXIT WHEN v_bytes_left < 0 OR clock_timestamp() > v_stop_at;
  END LOOP;

  RETURN '[' || array_to_string(v_responses, ',', 'null') || ']';
END
$$;

-- Releases a hold, and notifies the next waiter. Returns whether the hold was still valid.
CREATE OR REPLACE FUNCTION "pawl".release_lock(p_scope text, p_key text, p_hold uuid, p_token bigint) RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
  v_id CONSTANT bigint := "pawl".hash_key(p_scope, p_key);
  v_has_others boolean;
  v_was_owner boolean := true;
BEGIN
  -- The common case: an exclusive hold that is valid without its heartbeat.
  UPDATE "pawl".locks l SET hold = NULL, heartbeat = NULL, expires_at = clock_timestamp()
  WHERE l.id = v_id AND l.hold = p_hold AND l.token = p_token AND l.expires_at > clock_timestamp()
  RETURNING l.has_others INTO v_has_others;

  IF NOT FOUND THEN
    SELECT l.has_others INTO v_has_others FROM "pawl".locks l WHERE l.id = v_id FOR UPDATE;
    v_was_owner := "pawl".release_hold(v_id, p_hold, p_token);
  END IF;

  IF v_has_others THEN
    PERFORM "pawl".wake(v_id, clock_timestamp());
  END IF;

  RETURN v_was_owner::text;
END
$$;

-- Runs release_lock for a batch of exclusive holds. It never waits for a row. A request whose
-- result is null must be sent again individually.
CREATE OR REPLACE FUNCTION "pawl".release_locks(p_scope text, p_requests json) RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
  v_responses text[];
  r record;
BEGIN
  FOR r IN SELECT x.* FROM json_to_recordset(p_requests) x (key text, hold uuid, token bigint) LOOP
    PERFORM FROM "pawl".locks l WHERE l.id = "pawl".hash_key(p_scope, r.key) AND l.hold = r.hold FOR UPDATE SKIP LOCKED;
    v_responses := v_responses || CASE WHEN FOUND THEN "pawl".release_lock(p_scope, r.key, r.hold, r.token) END;
  END LOOP;
  RETURN '[' || array_to_string(v_responses, ',', 'null') || ']';
END
$$;

-- Releases a hold, and requests another one for the same key. Notifies the next waiter if the key
-- is still available to it. Returns [was_owner, the result of acquire_any].
CREATE OR REPLACE FUNCTION "pawl".release_and_acquire(
  p_scope text, p_key text, p_hold uuid, p_ttl_ms bigint, p_idle boolean, p_owner text, p_channel text, p_not_after_us bigint,
  p_shared boolean, p_fifo boolean, p_age_ms bigint, p_keep_ms bigint, p_lock_delay_ms bigint, p_released uuid,
  p_released_token bigint
) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
  v_id bigint;
  v_was_owner boolean;
  v_response text;
BEGIN
  -- Enter the epoch before locking the key's row, as acquire_any does.
  PERFORM "pawl".enter_epoch(p_ttl_ms);

  v_id := ("pawl".lock_row(p_scope, p_key)).id;
  v_was_owner := "pawl".release_hold(v_id, p_released, p_released_token);

  v_response := "pawl".acquire_any(p_scope, p_key, p_hold, p_ttl_ms, p_idle, p_owner, p_channel, p_not_after_us,
                                 p_shared, p_fifo, p_age_ms, p_keep_ms, p_lock_delay_ms);

  PERFORM "pawl".wake(v_id, clock_timestamp());
  RETURN format('[%s,%s]', v_was_owner::text, v_response);
END
$$;

-- Releases an exclusive hold, but keeps the key closed for its remaining minHold. Returns whether
-- the hold was still valid.
CREATE OR REPLACE FUNCTION "pawl".release_with_min_hold(p_scope text, p_key text, p_hold uuid, p_token bigint, p_remaining_ms bigint)
RETURNS text LANGUAGE plpgsql AS $$
BEGIN
  UPDATE "pawl".locks l
  SET hold = '00000000-0000-0000-0000-000000000000', heartbeat = NULL, may_idle = false,
      expires_at = clock_timestamp() + p_remaining_ms * interval '1 millisecond'
  WHERE l.id = "pawl".hash_key(p_scope, p_key) AND l.hold = p_hold AND l.token = p_token
    AND "pawl".ends_at(l.expires_at, l.heartbeat) > clock_timestamp();
  RETURN FOUND::text;
END
$$;

-- Returns the mark of a key, or null if it has none. is_done says whether the mark lists p_digest,
-- which may be null. count and first_expiry_in_ms describe the occurrences that have not expired,
-- and the other fields the newest run. This locks no row.
CREATE OR REPLACE FUNCTION "pawl".inspect_mark(p_scope text, p_key text, p_digest uuid) RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
  v_now CONSTANT timestamptz := clock_timestamp();
BEGIN
  RETURN coalesce((
    SELECT json_build_object(
      'is_done', coalesce(m.expiries[array_position(m.digests, p_digest)] > v_now, false), 'count', e.total,
      'first_expiry_in_ms', "pawl".milliseconds(e.earliest - v_now), 'occurrence', m.occurrence, 'owner', m.owner, 'token', m.token,
      'at_ms', "pawl".microseconds(m.done_at) / 1000, 'age_ms', "pawl".milliseconds(v_now - m.done_at))::text
    FROM "pawl".marks m,
      LATERAL (SELECT count(*) AS total, min(expiry) AS earliest FROM unnest(m.expiries) expiry WHERE expiry > v_now) e
    WHERE m.scope = p_scope AND m.key = p_key AND m.keep_until > v_now AND e.total > 0
  ), 'null');
END
$$;

-- Sidecars of revision 6 call this instead of inspect_mark. It returns [is_done, occurrence, owner,
-- token, at_ms, age_ms, count].
CREATE OR REPLACE FUNCTION "pawl".read_mark(p_scope text, p_key text, p_digest uuid) RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
  v_now CONSTANT timestamptz := clock_timestamp();
BEGIN
  RETURN coalesce((
    SELECT json_build_array(coalesce(m.expiries[array_position(m.digests, p_digest)] > v_now, false), m.occurrence, m.owner,
                            m.token, "pawl".microseconds(m.done_at) / 1000, "pawl".milliseconds(v_now - m.done_at),
                            (SELECT count(*) FROM unnest(m.expiries) expiry WHERE expiry > v_now))::text
    FROM "pawl".marks m WHERE m.scope = p_scope AND m.key = p_key AND m.keep_until > v_now
  ), 'null');
END
$$;

-- Returns whether p_hold holds the key exclusively. If it does, the key's row is locked, so that
-- the next grant has to wait for this transaction and its holder sees the changed mark.
CREATE OR REPLACE FUNCTION "pawl".lock_if_held(p_scope text, p_key text, p_hold uuid, p_lease_token bigint) RETURNS boolean
LANGUAGE plpgsql AS $$
BEGIN
  PERFORM FROM "pawl".locks l
  WHERE l.id = "pawl".hash_key(p_scope, p_key) AND l.hold = p_hold AND l.token = p_lease_token / 1024
    AND "pawl".ends_at(l.expires_at, l.heartbeat) > clock_timestamp()
  FOR UPDATE;
  RETURN FOUND;
END
$$;

-- Adds an occurrence to a key's mark as the newest, if p_hold holds the key. Returns whether the
-- mark has this run. The list follows the rules of pawl_lock::mark::OccurrenceList.
CREATE OR REPLACE FUNCTION "pawl".add_to_mark(
  p_scope text, p_key text, p_hold uuid, p_token bigint, p_digest uuid, p_keep_ms bigint, p_max_occurrences bigint, p_owner text,
  p_occurrence text
) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
  v_is_held CONSTANT boolean := "pawl".lock_if_held(p_scope, p_key, p_hold, p_token);
  v_now CONSTANT timestamptz := clock_timestamp();
BEGIN
  IF NOT v_is_held THEN
    -- An earlier copy of the call may have been applied while the hold was valid. The write makes
    -- this copy wait until that one is durable (see commit_as).
    UPDATE "pawl".marks m SET token = p_token WHERE m.scope = p_scope AND m.key = p_key AND m.token = p_token;
    RETURN FOUND::text;
  END IF;

  INSERT INTO "pawl".marks (scope, key, occurrence, owner, token, done_at, digests, expiries, keep_until)
  SELECT p_scope, p_key, p_occurrence, p_owner, p_token, v_now,
         array_agg(e.digest ORDER BY e.ordinal), array_agg(e.expiry ORDER BY e.ordinal), max(e.expiry)
  FROM (
    SELECT p_digest AS digest, v_now + p_keep_ms * interval '1 millisecond' AS expiry, 0::bigint AS ordinal
    UNION ALL
    SELECT x.digest, x.expiry, x.ordinal FROM "pawl".marks m, unnest(m.digests, m.expiries) WITH ORDINALITY x (digest, expiry, ordinal)
    WHERE m.scope = p_scope AND m.key = p_key AND x.digest <> p_digest
    ORDER BY ordinal LIMIT p_max_occurrences
  ) e
  ON CONFLICT (scope, key) DO UPDATE
  SET occurrence = excluded.occurrence, owner = excluded.owner, token = excluded.token, done_at = excluded.done_at,
      digests = excluded.digests, expiries = excluded.expiries, keep_until = excluded.keep_until;
  RETURN 'true';
END
$$;

-- Deletes a key's mark, if p_hold holds the key. Returns whether it does.
CREATE OR REPLACE FUNCTION "pawl".forget_mark(p_scope text, p_key text, p_hold uuid, p_token bigint) RETURNS text
LANGUAGE plpgsql AS $$
BEGIN
  IF NOT "pawl".lock_if_held(p_scope, p_key, p_hold, p_token) THEN
    RETURN 'false';
  END IF;

  DELETE FROM "pawl".marks m WHERE m.scope = p_scope AND m.key = p_key;
  RETURN 'true';
END
$$;

-- Removes one occurrence from a key's mark, if p_hold holds the key. Returns whether it does. A
-- mark without occurrences has expired, and is left to the purge.
CREATE OR REPLACE FUNCTION "pawl".forget_occurrence(p_scope text, p_key text, p_hold uuid, p_token bigint, p_digest uuid)
RETURNS text LANGUAGE plpgsql AS $$
BEGIN
  IF NOT "pawl".lock_if_held(p_scope, p_key, p_hold, p_token) THEN
    RETURN 'false';
  END IF;

  UPDATE "pawl".marks m SET (digests, expiries, keep_until) = (
    SELECT coalesce(array_agg(x.digest ORDER BY x.ordinal), '{}'), coalesce(array_agg(x.expiry ORDER BY x.ordinal), '{}'),
           coalesce(max(x.expiry), 'epoch')
    FROM unnest(m.digests, m.expiries) WITH ORDINALITY x (digest, expiry, ordinal) WHERE x.digest <> p_digest
  ) WHERE m.scope = p_scope AND m.key = p_key;
  RETURN 'true';
END
$$;

-- Removes an attempt's hold and queue entry, and leaves a tombstone that rejects any of its calls
-- that are still in flight.
CREATE OR REPLACE FUNCTION "pawl".abandon_lock(p_scope text, p_key text, p_hold uuid, p_ttl_ms bigint) RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
  v_lock CONSTANT "pawl".locks := "pawl".lock_row(p_scope, p_key);
  v_now CONSTANT timestamptz := clock_timestamp();
  -- No call of the attempt can be granted once its ttl has passed. The extra ten minutes allow for
  -- clock differences.
  v_keep_until CONSTANT timestamptz := v_now + p_ttl_ms * interval '1 millisecond' + interval '10 minutes';
BEGIN
  UPDATE "pawl".locks l SET abandoned_until = greatest(l.abandoned_until, v_keep_until) WHERE l.id = v_lock.id;

  INSERT INTO "pawl".abandoned (hold, keep_until) VALUES (p_hold, v_keep_until)
  ON CONFLICT (hold) DO UPDATE SET keep_until = excluded.keep_until;

  PERFORM "pawl".dequeue(v_lock.id, p_hold, v_now);
  PERFORM "pawl".release_hold(v_lock.id, p_hold, NULL);
  PERFORM "pawl".wake(v_lock.id, v_now);
  RETURN 'null';
END
$$;

-- Extends the heartbeat p_id, and with it all of its holds. If that heartbeat has expired, is
-- stopped, or has a locked row, this starts the new heartbeat p_next instead, which has no holds.
--
-- Returns [the id of the live heartbeat, the result of wanted_holds]. The latter is null if it
-- would not fit into the server's send buffer. The server would otherwise start sending it before
-- the commit, and could block on a stopped sidecar with the row still locked.
CREATE OR REPLACE FUNCTION "pawl".beat(p_id bigint, p_next bigint, p_ttl_ms bigint) RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
  v_epoch CONSTANT "pawl".epochs := "pawl".enter_epoch(p_ttl_ms);
  v_wanted json;
  v_until CONSTANT timestamptz := clock_timestamp() + p_ttl_ms * interval '1 millisecond';
BEGIN
  UPDATE "pawl".heartbeats p SET expires_at = greatest(p.expires_at, v_until)
  WHERE p.id = (SELECT x.id FROM "pawl".heartbeats x WHERE x.id = p_id FOR UPDATE SKIP LOCKED)
    AND NOT p.is_stopped AND p.epoch = v_epoch.number AND p.expires_at > clock_timestamp();
  IF NOT FOUND THEN
    INSERT INTO "pawl".heartbeats (id, epoch, expires_at) VALUES (p_next, v_epoch.number, v_until) ON CONFLICT (id) DO NOTHING;
    RETURN json_build_array(p_next, '{}'::json)::text;
  END IF;

  v_wanted := "pawl".wanted_holds(p_id, clock_timestamp());
  RETURN json_build_array(p_id, CASE WHEN length(v_wanted::text) <= 7800 THEN v_wanted END)::text;
END
$$;

-- Extends a batch of holds row by row, and never waits for a locked row. A request with `fresh`
-- also gets a new token. The result for each request is one of:
-- * the hold's heartbeat and its oldest waiter, and "break" if it has a request to break a lease
-- * the error "ended", if the hold has expired or no longer exists
-- * the error "locked", if another transaction has locked a row that the renewal must update
-- * that error with "predates_failover", if the hold is from before a failover (see epochs.sql).
--   Unlike "ended", this lets its leases last until their deadlines.
--
-- An exclusive hold only moves to next_heartbeat if it is still attached to the heartbeat that the
-- request names, so a delayed call cannot move it back. The new heartbeat must be from this
-- server's current epoch. Any other one may beat at another primary, which has not moved the hold.
CREATE OR REPLACE FUNCTION "pawl".renew_locks(p_scope text, p_requests json, p_longest_ms bigint) RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
  v_epoch CONSTANT "pawl".epochs := "pawl".enter_epoch(p_longest_ms);
  v_failover_epoch CONSTANT integer := (v_epoch.additions ->> 'failover_epoch')::integer;
  v_responses text[];
  v_now timestamptz;
  v_first bigint;
  v_heartbeat bigint;
  v_has_others boolean;
  v_note text;
  v_response json;
  r record;
BEGIN
  -- The heartbeat is looked up here, because in the UPDATE it would make the server plan that
  -- statement again for each request without one.
  FOR r IN
    SELECT "pawl".hash_key(p_scope, x.key) AS id, x.ttl_ms * interval '1 millisecond' AS ttl, x.*,
           (SELECT p.id FROM "pawl".heartbeats p WHERE p.id = x.next_heartbeat AND p.epoch = v_epoch.number) AS valid_heartbeat
    FROM json_to_recordset(p_requests)
      x (key text, hold uuid, shared boolean, ttl_ms bigint, owner text, fresh boolean, heartbeat bigint, next_heartbeat bigint,
         vacancy text, token bigint, in_use boolean)
  LOOP
    -- A key's row has the epoch of its latest grant. If the row is missing, the failover may have
    -- lost it, and its pause then protects the hold.
    IF v_failover_epoch IS NOT NULL THEN
      IF coalesce((SELECT l.epoch < v_failover_epoch FROM "pawl".locks l WHERE l.id = r.id),
                  v_epoch.number = v_failover_epoch AND v_epoch.paused_until > clock_timestamp()) THEN
        v_responses := v_responses || '{"error":"locked","predates_failover":true}'::text;
        CONTINUE;
      END IF;
    END IF;

    -- A shared hold only locks its own row, so that other holders' calls cannot block its renewal.
    PERFORM WHERE ((r.fresh OR NOT r.shared) AND NOT EXISTS (SELECT FROM "pawl".locks l WHERE l.id = r.id FOR UPDATE SKIP LOCKED)
                   AND EXISTS (SELECT FROM "pawl".locks l WHERE l.id = r.id))
      OR (r.shared AND NOT EXISTS (SELECT FROM "pawl".sharers s WHERE (s.lock_id, s.hold) = (r.id, r.hold) FOR UPDATE SKIP LOCKED)
          AND EXISTS (SELECT FROM "pawl".sharers s WHERE (s.lock_id, s.hold) = (r.id, r.hold)));
    IF FOUND THEN
      v_responses := v_responses || '{"error":"locked"}'::text;
      CONTINUE;
    END IF;

    v_now := clock_timestamp();
    IF r.shared THEN
      UPDATE "pawl".sharers s SET expires_at = greatest(s.expires_at, v_now + r.ttl), owner = r.owner, vacancy = coalesce(r.vacancy, s.vacancy)
      WHERE s.lock_id = r.id AND s.hold = r.hold AND s.expires_at > v_now
      RETURNING NULL::bigint, true, s.additions ->> 'break' INTO v_heartbeat, v_has_others, v_note;
    ELSE
      UPDATE "pawl".locks l
      SET expires_at = greatest("pawl".ends_at(l.expires_at, l.heartbeat), v_now + r.ttl), owner = r.owner,
          vacancy = coalesce(r.vacancy, l.vacancy), may_idle = l.may_idle AND r.vacancy IS NULL AND r.in_use IS NOT TRUE,
          heartbeat = coalesce(CASE WHEN l.heartbeat IS NOT DISTINCT FROM r.heartbeat THEN r.valid_heartbeat END, l.heartbeat)
      WHERE l.id = r.id AND l.hold = r.hold AND l.token = r.token AND "pawl".ends_at(l.expires_at, l.heartbeat) > v_now
      RETURNING l.heartbeat, l.has_others, l.additions ->> 'break' INTO v_heartbeat, v_has_others, v_note;
    END IF;
    IF NOT FOUND THEN
      v_responses := v_responses || '{"error":"ended"}'::text;
      CONTINUE;
    END IF;

    -- Let the next beat find the waiters that queued before the hold had this heartbeat.
    IF v_has_others AND v_heartbeat IS NOT NULL THEN
      UPDATE "pawl".waiters w SET heartbeat = v_heartbeat
      WHERE w.lock_id = r.id AND w.keep_until > v_now AND w.heartbeat IS DISTINCT FROM v_heartbeat;
    END IF;

    v_first := NULL;
    IF r.fresh THEN
      v_first := "pawl".replace_token(r.id, r.hold, v_epoch, v_now);
    END IF;

    v_response := json_build_object(
      'token', v_first / 1024, 'first', v_first, 'heartbeat', v_heartbeat,
      'wanted', CASE WHEN v_has_others THEN "pawl".wanted(r.id, r.hold, r.shared, v_now) END);
    v_responses := v_responses || CASE WHEN split_part(v_note, ',', 1)::bigint % 2 = 1
                                       THEN (v_response::jsonb || '{"break":true}')::text ELSE v_response::text END;
  END LOOP;

  RETURN '[' || array_to_string(v_responses, ',') || ']';
END
$$;
-- Pawl's schema: connection setup, inspection, and the purging of old rows.

-- Records the maximum ttl that a policy allows. This is the first call on every connection, so that
-- a new epoch starts as early as possible. Returns the state of the schema, including the remaining
-- recovery pause and the creation time of the tables.
--
-- p_made_us is the creation time of the tables that the caller used before. If it differs, those
-- tables were dropped, and the first epoch of the new tables ends as if they had been restored.
-- Tables that were emptied have no creation time, so the caller keeps the one that it knows.
CREATE OR REPLACE FUNCTION "pawl".allow_ttl(p_max_ttl_ms bigint, p_made_us bigint) RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
  v_made_at CONSTANT timestamptz := (SELECT min(o.made_at) FROM "pawl".origin o);
  v_epoch "pawl".epochs;
BEGIN
  UPDATE "pawl".epochs e SET canary = '0', history = 'dropped'
  WHERE p_made_us <> "pawl".microseconds(v_made_at) AND e.number = 1;

  v_epoch := "pawl".enter_epoch(0);
  IF v_epoch.max_allowed_ttl_ms < p_max_ttl_ms OR v_epoch.server_started_at IS DISTINCT FROM pg_postmaster_start_time() THEN
    v_epoch := "pawl".change_epoch(0, p_max_ttl_ms);
  END IF;

  RETURN json_build_object(
    'pause_ms', "pawl".milliseconds(v_epoch.paused_until - clock_timestamp()),
    'made_us', coalesce("pawl".microseconds(v_made_at), p_made_us, 0),
    'is_lossless', v_epoch.is_lossless, 'has_withdrawal', v_epoch.withdrawal IS NOT NULL,
    'is_standby_stalled', "pawl".is_standby_stalled())::text;
END
$$;

-- Mirrors holds in pg_locks in Advisory mode. Each request either tries to take an advisory lock or
-- releases one, and the result says for each whether it succeeded. The two keys of such a lock are
-- the hash of the schema and the hash of the scope and key.
CREATE OR REPLACE FUNCTION "pawl".mirror_holds(p_scope text, p_requests json) RETURNS text
LANGUAGE plpgsql AS $$
BEGIN
  RETURN (
    SELECT json_agg(CASE WHEN x.shown AND x.shared THEN pg_try_advisory_lock_shared(k.schema, k.key)
                         WHEN x.shown THEN pg_try_advisory_lock(k.schema, k.key)
                         WHEN x.shared THEN pg_advisory_unlock_shared(k.schema, k.key)
                         ELSE pg_advisory_unlock(k.schema, k.key) END)
    FROM json_to_recordset(p_requests) x (key text, shared boolean, shown boolean),
      LATERAL (SELECT hashtext('"pawl"') AS schema, hashtext(p_scope || chr(10) || x.key) AS key) k
  )::text;
END
$$;

-- Returns [the number of sidecars that are waiting for a key, the key's holders, the time in
-- milliseconds since its last holder was lost or null, whether grants are paused].
--
-- Each holder ends with its host or null. The key's grants are serialized, so their time identifies
-- a shared hold.
CREATE OR REPLACE FUNCTION "pawl".inspect(p_scope text, p_key text) RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
  v_id CONSTANT bigint := "pawl".hash_key(p_scope, p_key);
  -- A guest, such as `pawl who`, must not start an epoch, and finds out about a pause by itself.
  v_paused_until CONSTANT timestamptz := CASE WHEN current_setting('pawl.is_guest', true) = 'on' THEN '-infinity'
                                              ELSE ("pawl".enter_epoch(0)).paused_until END;
  v_now CONSTANT timestamptz := clock_timestamp();
  v_holders CONSTANT json[] := ARRAY(
    SELECT ("pawl".holder(h.owner, h.is_shared, h.fencing_token, v_now - h.since, h.expires_at - v_now, h.may_idle, h.reason)::jsonb
      || CASE WHEN h.is_shared THEN jsonb_build_array((
                SELECT s.additions -> 'host' FROM "pawl".sharers s WHERE s.lock_id = v_id AND s.since = h.since LIMIT 1))
              ELSE jsonb_build_array((SELECT l.additions -> 'host' FROM "pawl".locks l WHERE l.id = v_id)) END)::json
    FROM "pawl".holds h WHERE h.id = v_id ORDER BY h.since, h.fencing_token);
  v_lost_at timestamptz;
BEGIN
  -- The clock is read again, so that a hold that has just expired counts as either held or lost.
  SELECT max(h.expires_at) INTO v_lost_at FROM (
    SELECT "pawl".ends_at(l.expires_at, l.heartbeat) AS expires_at FROM "pawl".locks l
    WHERE l.id = v_id AND l.hold <> '00000000-0000-0000-0000-000000000000'
    UNION ALL
    SELECT s.expires_at FROM "pawl".sharers s WHERE s.lock_id = v_id
  ) h WHERE h.expires_at <= clock_timestamp();

  RETURN json_build_array(
    (SELECT count(DISTINCT w.channel) FROM "pawl".waiters w WHERE w.lock_id = v_id AND w.keep_until > v_now),
    v_holders, "pawl".milliseconds(v_now - v_lost_at), v_paused_until > v_now)::text;
END
$$;

-- Returns a page of the scope's keys that start with p_prefix and may be held, from the row with
-- the id p_first_id on. "keys" has [key, the result of inspect] for each, and "next" is the first
-- id of the next page, or null.
--
-- No index has the scope, so this reads the rows of all scopes. A page is short, because renewals
-- may wait behind it on its connection.
CREATE OR REPLACE FUNCTION "pawl".list_keys(p_scope text, p_prefix text, p_first_id bigint) RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
  c_max_rows CONSTANT integer := 2000;
  c_max_keys CONSTANT integer := 100;
  v_rows integer := 0;
  v_keys json[] := ARRAY[]::json[];
  v_next bigint;
  r record;
BEGIN
  FOR r IN
    SELECT l.id, l.key, l.scope = p_scope AND starts_with(l.key, p_prefix) AND (l.hold IS NOT NULL OR l.has_others) AS is_wanted
    FROM "pawl".locks l WHERE l.id >= p_first_id ORDER BY l.id LIMIT c_max_rows + 1
  LOOP
    IF v_rows = c_max_rows OR cardinality(v_keys) = c_max_keys THEN
      v_next := r.id;
      EXIT;
    END IF;

    v_rows := v_rows + 1;
    IF r.is_wanted THEN
      v_keys := v_keys || json_build_array(r.key, "pawl".inspect(p_scope, r.key)::json);
    END IF;
  END LOOP;

  RETURN json_build_object('keys', v_keys, 'next', v_next)::text;
END
$$;

-- Returns the holds of a key with their break notes (see pawl_lock::breaks). "hold" is null for one
-- that has been released, and only keeps the key closed for its minHold. This locks no row.
CREATE OR REPLACE FUNCTION "pawl".read_breaks(p_scope text, p_key text) RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
  v_id CONSTANT bigint := "pawl".hash_key(p_scope, p_key);
  v_now CONSTANT timestamptz := clock_timestamp();
BEGIN
  RETURN (
    SELECT coalesce(json_agg(json_build_object(
      'hold', replace(nullif(h.hold, '00000000-0000-0000-0000-000000000000')::text, '-', ''), 'shared', h.is_shared,
      'first', greatest(h.token * 1024, (h.additions ->> 'block')::bigint),
      'left_ms', "pawl".milliseconds(h.expires_at - v_now), 'note', h.additions ->> 'break')), '[]')::text
    FROM (
      SELECT l.hold, false AS is_shared, l.token, l.additions, "pawl".ends_at(l.expires_at, l.heartbeat) AS expires_at
      FROM "pawl".locks l WHERE l.id = v_id AND l.hold IS NOT NULL
      UNION ALL
      SELECT s.hold, true, s.token, s.additions, s.expires_at FROM "pawl".sharers s WHERE s.lock_id = v_id
    ) h WHERE h.expires_at > v_now
  );
END
$$;

-- Replaces the break note of a hold, unless that has the same revision or a later one. The note
-- starts with its revision, which is odd for a request. The key's next grant removes it.
--
-- A beat does not read the rows of its holds, and few holders listen for notifications. So a
-- request also stops the hold's heartbeat. That shortens no hold, but makes the sidecar renew each
-- of them once by its row.
CREATE OR REPLACE FUNCTION "pawl".write_break(p_scope text, p_key text, p_hold uuid, p_note text) RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
  v_id CONSTANT bigint := "pawl".hash_key(p_scope, p_key);
  v_revision CONSTANT bigint := split_part(p_note, ',', 1)::bigint;
  v_addition CONSTANT jsonb := jsonb_build_object('break', p_note);
  v_channel text;
  v_heartbeat bigint;
BEGIN
  UPDATE "pawl".locks l SET additions = coalesce(l.additions || v_addition, v_addition)
  WHERE l.id = v_id AND l.hold = p_hold AND coalesce(split_part(l.additions ->> 'break', ',', 1)::bigint, 0) < v_revision
  RETURNING l.channel, l.heartbeat INTO v_channel, v_heartbeat;
  IF NOT FOUND THEN
    UPDATE "pawl".sharers s SET additions = coalesce(s.additions || v_addition, v_addition)
    WHERE s.lock_id = v_id AND s.hold = p_hold AND coalesce(split_part(s.additions ->> 'break', ',', 1)::bigint, 0) < v_revision
    RETURNING s.channel INTO v_channel;
  END IF;

  IF v_revision % 2 = 1 THEN
    UPDATE "pawl".heartbeats p SET is_stopped = true WHERE p.id = v_heartbeat AND NOT p.is_stopped;
    PERFORM pg_notify(v_channel, 'B ' || p_key) WHERE v_channel NOT LIKE '-%';
  END IF;
  RETURN 'null';
END
$$;

-- Raises the floor to the clock, every five minutes and after the clock was set back. That covers a
-- token before its row is due, and rarely writes the epoch's row, which every call reads.
--
-- In a new epoch or after the clock was set back, the floor is ahead of the clock. It then advances
-- by a step that is smaller than five minutes, so that the clock catches up. It never adopts a
-- token, which may be arbitrarily far ahead: a failover that lost such a jump could not skip it.
CREATE OR REPLACE FUNCTION "pawl".raise_floor(p_now timestamptz) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
  UPDATE "pawl".epochs e SET token_floor = greatest(e.token_floor + 50000, "pawl".microseconds(p_now) / 1000), floor_raised_at = p_now
  WHERE e.floor_raised_at NOT BETWEEN p_now - interval '5 minutes' AND p_now + interval '5 minutes'
    AND "pawl".is_in_token_range(p_now);
END
$$;

-- Checks at most p_max_rows keys that became due between p_from and p_now, and returns their number
-- and the last one's time. It deletes those whose last hold or minHold ended 15 minutes ago, which
-- exceeds any lock delay, and postpones the rest.
--
-- The floor that covers a deleted token is committed before or with the deletion, so no crash,
-- standby or dump can have the deletion without it.
--
-- The planner would scan a table of moderate size for each batch. Forbidding that inflates the
-- estimated cost of reading the epoch, which must not trigger the JIT compiler.
CREATE OR REPLACE FUNCTION "pawl".purge_keys(
  p_max_rows bigint, p_from timestamptz, p_now timestamptz, OUT checked bigint, OUT last_due_at timestamptz
) LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
DECLARE
  c_keep CONSTANT interval := interval '15 minutes';
  v_floor CONSTANT bigint := (SELECT e.token_floor FROM "pawl".epochs e);
  v_ids bigint[];
BEGIN
  SELECT coalesce(array_agg(due.id), '{}'), count(*), coalesce(max(due.purge_at), p_from) INTO v_ids, checked, last_due_at
  FROM (
    SELECT l.id, l.purge_at FROM "pawl".locks l WHERE l.purge_at BETWEEN p_from AND p_now
    ORDER BY l.purge_at LIMIT p_max_rows FOR UPDATE SKIP LOCKED
  ) due;

  DELETE FROM "pawl".waiters w WHERE w.lock_id = ANY (v_ids) AND w.keep_until <= p_now;
  DELETE FROM "pawl".sharers s WHERE s.lock_id = ANY (v_ids) AND s.expires_at <= p_now - c_keep;

  -- Each term is a time until which the row is needed. A hold may be released early, so no row is
  -- postponed by more than c_keep.
  WITH needed AS MATERIALIZED (
    SELECT l.id, greatest(
      "pawl".ends_at(l.expires_at, l.heartbeat) + c_keep,
      (SELECT max(s.expires_at) FROM "pawl".sharers s WHERE s.lock_id = l.id) + c_keep,
      (SELECT max(w.keep_until) FROM "pawl".waiters w WHERE w.lock_id = l.id) + c_keep,
      l.abandoned_until,
      CASE WHEN l.token > coalesce(v_floor, 0) THEN p_now + c_keep END) AS until
    FROM "pawl".locks l WHERE l.id = ANY (v_ids)
  ), postponed AS (
    UPDATE "pawl".locks l SET purge_at = least(n.until, p_now + c_keep) FROM needed n
    WHERE l.id = n.id AND n.until > p_now
  )
  DELETE FROM "pawl".locks l WHERE l.id = ANY (ARRAY(SELECT n.id FROM needed n WHERE n.until <= p_now));
END
$$;

-- Handles at most p_max_rows old rows of each table. Returns [the largest number that it has handled
-- in any one table, the cursor for the next batch].
--
-- The cursor is a purge_at in seconds since the Unix epoch. Without it, each batch would read all
-- keys that were deleted since the oldest open snapshot, such as that of pg_dump.
CREATE OR REPLACE FUNCTION "pawl".purge(p_max_rows bigint, p_cursor bigint DEFAULT 0) RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
  v_deleted bigint;
  v_now CONSTANT timestamptz := clock_timestamp();
  v_rows bigint;
BEGIN
  -- Only remember the longest ttls of today and yesterday, so that a policy that once allowed an
  -- hour does not prolong recovery pauses forever. As in change_epoch, the epoch's row is locked
  -- first. All other rows are skipped if they are locked.
  UPDATE "pawl".epochs e
  SET prev_max_used_ttl_ms = e.max_used_ttl_ms, max_used_ttl_ms = 0,
      prev_max_allowed_ttl_ms = e.max_allowed_ttl_ms, max_allowed_ttl_ms = 0, rotated_at = v_now
  WHERE e.rotated_at < v_now - interval '1 day';
  PERFORM "pawl".raise_floor(v_now);

  DELETE FROM "pawl".abandoned WHERE ctid = ANY (ARRAY(
    SELECT a.ctid FROM "pawl".abandoned a WHERE a.keep_until <= v_now LIMIT p_max_rows FOR UPDATE SKIP LOCKED));
  GET DIAGNOSTICS v_deleted = ROW_COUNT;

  -- The lock delay counts from a heartbeat's expiry, so an expired heartbeat is kept for longer
  -- than the maximum lock delay.
  DELETE FROM "pawl".heartbeats WHERE ctid = ANY (ARRAY(
    SELECT p.ctid FROM "pawl".heartbeats p WHERE p.expires_at <= v_now - interval '15 minutes' LIMIT p_max_rows FOR UPDATE SKIP LOCKED));
  GET DIAGNOSTICS v_rows = ROW_COUNT;
  v_deleted := greatest(v_deleted, v_rows);

  DELETE FROM "pawl".marks WHERE ctid = ANY (ARRAY(
    SELECT m.ctid FROM "pawl".marks m WHERE m.keep_until <= v_now LIMIT p_max_rows FOR UPDATE SKIP LOCKED));
  GET DIAGNOSTICS v_rows = ROW_COUNT;

  -- The keys come last, because other calls may have to wait for their rows.
  RETURN (
    SELECT json_build_array(greatest(v_deleted, v_rows, k.checked), "pawl".microseconds(k.last_due_at) / 1000000)::text
    FROM "pawl".purge_keys(p_max_rows, to_timestamp(p_cursor), v_now) k);
END
$$;

-- A restore may have created one of the tables since these files started to run.
DO $$ BEGIN PERFORM "pawl".refuse_during_restore(); END $$;

INSERT INTO "pawl".origin DEFAULT VALUES ON CONFLICT DO NOTHING;

-- Create the first epoch. It refers to the origin, which must therefore be written first.
--
-- No holds can have been lost before the first epoch, unless earlier tables were dropped. That is
-- the case if the sidecar says so (pawl.was_used), or if pg_locks still lists holds. The epoch is
-- then created without a valid canary, so that the first call starts a recovery pause.
WITH canary AS (
  INSERT INTO "pawl".canaries (system) SELECT "pawl".system_id() WHERE NOT EXISTS (SELECT FROM "pawl".epochs) RETURNING xmin
), was AS (
  SELECT current_setting('pawl.was_used', true) = 'true' OR EXISTS (
    SELECT FROM pg_locks l JOIN pg_database d ON d.oid = l.database
    WHERE l.locktype = 'advisory' AND l.objsubid = 2 AND l.classid = hashtext('"pawl"')::oid AND d.datname = current_database()
  ) AS dropped
)
INSERT INTO "pawl".epochs (canary, number, history, paused_until)
SELECT CASE WHEN was.dropped THEN '0' ELSE canary.xmin END, 1, CASE WHEN was.dropped THEN 'dropped' ELSE "pawl".history() END, 'epoch'
FROM canary, was;
-- Pawl's schema: read access for backups.
--
-- pg_dump fails for a login that cannot read every table of the database. So the first installation
-- grants that right to the database's owner, and to each role that has it directly on all other
-- tables. Rights of PUBLIC do not count, and PUBLIC gets none. Later runs of these files grant
-- nothing, so a grant that an administrator has revoked stays revoked.
DO $$
DECLARE
  v_role name;
BEGIN
  IF current_setting('pawl.is_first_installation', true) IS DISTINCT FROM 'true' THEN
    RETURN;
  END IF;

  FOR v_role IN
    WITH schemas AS (
      SELECT n.oid FROM pg_namespace n
      WHERE n.nspname !~ '^pg_' AND n.nspname <> 'information_schema'
        -- This also leaves out Pawl's other schemas, whose owners are other teams.
        AND NOT EXISTS (SELECT FROM pg_proc p WHERE p.pronamespace = n.oid AND p.proname = 'acquire_any')
    ), tables AS (
      -- The tables of an extension say nothing about who may read the application's data.
      SELECT c.oid, coalesce(c.relacl, acldefault('r', c.relowner)) AS acl FROM pg_class c
      WHERE c.relkind IN ('r', 'p') AND c.relnamespace IN (SELECT s.oid FROM schemas s)
        AND NOT EXISTS (SELECT FROM pg_depend d WHERE d.classid = 'pg_class'::regclass AND d.objid = c.oid AND d.deptype = 'e')
    ), future_tables AS (
      -- Each set of default privileges stands for a table, if its role can create one. Those for one
      -- schema add to that role's global ones.
      SELECT d.oid, d.defaclacl || coalesce(g.defaclacl, acldefault('r', d.defaclrole)) AS acl
      FROM pg_default_acl d
        LEFT JOIN pg_default_acl g ON (g.defaclrole, g.defaclnamespace, g.defaclobjtype) = (d.defaclrole, 0, 'r')
      WHERE d.defaclobjtype = 'r' AND (
        (d.defaclnamespace = 0 AND has_database_privilege(d.defaclrole, current_database(), 'CREATE'))
        OR EXISTS (SELECT FROM schemas s WHERE d.defaclnamespace IN (0, s.oid) AND has_schema_privilege(d.defaclrole, s.oid, 'CREATE')))
    ), others AS (
      SELECT t.* FROM tables t
      UNION ALL
      SELECT f.* FROM future_tables f WHERE NOT EXISTS (SELECT FROM tables)
    ), readers AS (
      SELECT a.grantee FROM others o, aclexplode(o.acl) a WHERE a.privilege_type = 'SELECT'
      GROUP BY a.grantee HAVING count(DISTINCT o.oid) = (SELECT count(*) FROM others)
      UNION
      SELECT d.datdba FROM pg_database d WHERE d.datname = current_database()
    )
    -- PUBLIC has no row in pg_roles.
    SELECT r.rolname FROM pg_roles r JOIN readers ON readers.grantee = r.oid
  LOOP
    EXECUTE format('GRANT USAGE ON SCHEMA "pawl" TO %I', v_role);
    EXECUTE format('GRANT SELECT ON "pawl".origin, "pawl".locks, "pawl".heartbeats, "pawl".sharers, "pawl".waiters, '
                   '"pawl".abandoned, "pawl".marks, "pawl".epochs, "pawl".canaries TO %I', v_role);
  END LOOP;
END
$$;
COMMIT;
