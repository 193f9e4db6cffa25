-- Pawl in Postgres: epochs. Version 1.
--
-- A server that crashed, a standby that was promoted, and restored tables may lack grants whose holders still rely on them.
-- Each epoch has a canary in an unlogged table. The server empties that table after a crash or a promotion, and keeps it if it
-- is shut down cleanly. The first call that does not find the canary begins the next epoch: nothing is granted until every hold
-- has expired that may have been lost. Holds that still exist can be renewed and released as before.
--
-- A dump or a copy contains the canary too. So the epoch names the transaction that wrote it, which is that of the restore
-- afterwards (xmin), and the canary names its database, which a copy of the files does not change.

-- Sets whether the commit of this transaction waits for the disk. Always true, so that it can be the condition of a call.
CREATE OR REPLACE FUNCTION "pawl".commit_as(p_durable boolean) RETURNS boolean
LANGUAGE sql VOLATILE AS $$
  SELECT CASE WHEN NOT p_durable THEN set_config('synchronous_commit', 'off', true)
              WHEN current_setting('synchronous_commit') IN ('off', 'local') THEN set_config('synchronous_commit', 'on', true)
              ELSE '' END IS NOT NULL
$$;

-- The cluster and the database that serve this connection. A server process has the same ones until it ends, so it caches
-- them, because the cluster's identifier is read from a file.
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

-- What a promotion or a restore changes, and a restart does not: the timeline, and the transaction that wrote the schema's
-- version. A dump without unlogged tables has no canary, so that the canary alone does not tell its restore from a crash.
CREATE OR REPLACE FUNCTION "pawl".history() RETURNS text
LANGUAGE plpgsql AS $$
BEGIN
  RETURN concat_ws('/', "pawl".system_id(), left(pg_walfile_name(pg_current_wal_lsn()), 8),
                   (SELECT v.xmin FROM "pawl".schema_version v ORDER BY v.version LIMIT 1));
EXCEPTION WHEN OTHERS THEN
  -- On a server without such files every new epoch counts as a promotion, whose quiet time is longer.
  RETURN concat_ws('/', "pawl".system_id(), md5(random()::text));
END
$$;

-- Until when a hold may last that was lost at this time with a promotion or a restore, if its policy allows this ttl.
--
-- A sidecar may use the former server until it notices the replacement. It checks every 30 s, and a check may fail once.
CREATE OR REPLACE FUNCTION "pawl".lost_until(p_replaced_at timestamptz, p_ttl_ms bigint) RETURNS timestamptz
LANGUAGE sql STABLE AS $$ SELECT p_replaced_at + interval '45 s' + p_ttl_ms * interval '1 millisecond' $$;

-- Begins the next epoch if the canary of this one is missing, and records the longest ttls before their first use.
--
-- The longest granted ttl is recorded durably. So after a crash it tells when all lost holds have expired. A promoted
-- standby or a restored dump may lack that record too. Then the longest ttl that a policy allows counts, which is recorded
-- when a sidecar connects, also during the quiet time.
CREATE OR REPLACE FUNCTION "pawl".change_epoch(p_ttl_ms bigint, p_allowed_ms bigint) RETURNS "pawl".epochs
LANGUAGE plpgsql AS $$
DECLARE
  v_epoch "pawl".epochs;
  v_system CONSTANT text := "pawl".system_id();
  v_history CONSTANT text := "pawl".history();
  v_now timestamptz;
BEGIN
  PERFORM "pawl".commit_as(true);
  SELECT e.* INTO STRICT v_epoch FROM "pawl".epochs e FOR UPDATE;
  v_now := clock_timestamp();
  IF NOT EXISTS (SELECT FROM "pawl".canaries m WHERE m.xmin = v_epoch.canary AND m.system = v_system) THEN
    IF v_history <> v_epoch.history THEN
      v_epoch.replaced_at := v_now;
    END IF;
    v_epoch.number := v_epoch.number + 1;
    v_epoch.history := v_history;
    v_epoch.quiet_until := greatest(
      v_epoch.quiet_until, "pawl".lost_until(v_epoch.replaced_at, 0),
      v_now + greatest(v_epoch.served_ms, v_epoch.served_before_ms) * interval '1 millisecond');
    DELETE FROM "pawl".canaries;
    INSERT INTO "pawl".canaries (system) VALUES (v_system) RETURNING xmin INTO v_epoch.canary;
  END IF;
  v_epoch.served_ms := greatest(v_epoch.served_ms, p_ttl_ms);
  v_epoch.allowed_ms := greatest(v_epoch.allowed_ms, p_allowed_ms);
  IF v_epoch.quiet_until > v_now THEN
    v_epoch.quiet_until := greatest(v_epoch.quiet_until, "pawl".lost_until(v_epoch.replaced_at, greatest(
      v_epoch.served_ms, v_epoch.served_before_ms, v_epoch.allowed_ms, v_epoch.allowed_before_ms)));
  END IF;
  UPDATE "pawl".epochs e
  SET canary = v_epoch.canary, number = v_epoch.number, history = v_epoch.history, quiet_until = v_epoch.quiet_until,
      replaced_at = v_epoch.replaced_at, served_ms = v_epoch.served_ms, allowed_ms = v_epoch.allowed_ms
  WHERE e.* IS DISTINCT FROM v_epoch;
  RETURN v_epoch;
END
$$;

-- Returns the epoch for a call with this ttl. Must be called before any other row is locked, because it may change the epoch.
--
-- The one exception is acquire_free, which has locked the row of its key if that is not free. If a purge resets the longest
-- ttl at that moment, once a day, another call for the key may wait in the other order. Then the server ends one of the two
-- after deadlock_timeout, without an effect.
--
-- The quiet time for the caller also counts the longest ttl of its own policy (the setting pawl.max_ttl), because no sidecar
-- of that policy may have connected during the quiet time for all.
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
  IF NOT FOUND OR v_epoch.served_ms < p_ttl_ms THEN
    v_epoch := "pawl".change_epoch(p_ttl_ms, 0);
  END IF;
  v_epoch.quiet_until := greatest(v_epoch.quiet_until, "pawl".lost_until(
    v_epoch.replaced_at, nullif(current_setting('pawl.max_ttl', true), '')::bigint));
  RETURN v_epoch;
END
$$;

-- The next token of a key. The first one in an epoch is 4 million larger, which is more than the grants of one key that
-- may have been lost with the epoch before.
CREATE OR REPLACE FUNCTION "pawl".next_token(p_last bigint, p_last_epoch integer, p_epoch integer, p_now_us bigint)
RETURNS bigint LANGUAGE sql IMMUTABLE AS $$
  SELECT CASE WHEN p_last_epoch = p_epoch THEN greatest(p_last + 1, p_now_us / 1000)
              ELSE greatest(p_last, p_now_us / 1000) + 4194304 END
$$;
