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
