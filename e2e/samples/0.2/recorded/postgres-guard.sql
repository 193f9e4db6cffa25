-- Pawl's guard for Postgres 12 or later, which lets the database refuse the writes of a former lock
-- holder. Run this file in the database that has the protected tables. Running it again is harmless.
--
-- See https://github.com/pawl-dev/pawl/blob/main/docs/guard.md for what it guarantees.
--
-- SQLSTATE PW001: the fencing token is stale, because a newer holder has presented its own.
-- SQLSTATE PW002: the key or the token is missing, or the token was not presented or never granted.

-- The highest fencing token that has been presented for each key.
CREATE TABLE IF NOT EXISTS pawl_guard_tokens (
  key text PRIMARY KEY,
  highest bigint NOT NULL,
  -- The start time and the id of the last transaction that passed the guard.
  used_at timestamptz NOT NULL,
  used_by bigint NOT NULL
);

-- Call this first in each transaction under a lock, and commit even one that only reads.
CREATE OR REPLACE FUNCTION pawl_guard(p_key text, p_token bigint) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
  v_highest bigint;
BEGIN
  IF coalesce(p_key, '') = '' OR p_token IS NULL THEN
    RAISE 'pawl_guard requires a key and its fencing token' USING ERRCODE = 'PW002',
      HINT = 'Pass both, or run the program under: pawl run --guard postgres KEY';
  END IF;

  -- A token is about 1024 times the milliseconds since 1970. One from the far future would shut out
  -- all later holders.
  IF p_token < 1 OR p_token / 1024 > extract(epoch FROM clock_timestamp() + interval '1 day') * 1000 THEN
    RAISE 'fencing token % is out of range', p_token USING ERRCODE = 'PW002',
      HINT = 'Pass the token of a lease, and check the clocks of this server and of the lock backend.';
  END IF;

  -- The row stays locked until the transaction ends, so the next holder's first call waits for it.
  -- It is written even if the token is the same. Above read committed, that next holder must fail
  -- with 40001, because it would otherwise read a snapshot from before this commit.
  INSERT INTO pawl_guard_tokens AS t (key, highest, used_at, used_by)
  VALUES (p_key, p_token, now(), txid_current())
  ON CONFLICT (key) DO UPDATE
  SET highest = greatest(t.highest, excluded.highest), used_at = excluded.used_at, used_by = excluded.used_by
  RETURNING t.highest INTO v_highest;

  IF v_highest > p_token THEN
    RAISE 'fencing token % for key % is stale: token % has already been used', p_token, p_key, v_highest
      USING ERRCODE = 'PW001', HINT = 'The lock was lost. Acquire it again, and start over.';
  END IF;
END
$$;

-- The same, with the settings pawl.key and pawl.token, which `pawl run --guard postgres` provides.
CREATE OR REPLACE FUNCTION pawl_guard() RETURNS void
LANGUAGE sql AS $$
  SELECT pawl_guard(current_setting('pawl.key', true),
                    substring(current_setting('pawl.token', true) FROM '^[0-9]{1,18}$')::bigint)
$$;

-- Refuses all writes to a table, except with the newest token that pawl_guard has seen for one key:
--
--   CREATE TRIGGER pawl_guard BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON public.reports
--   FOR EACH STATEMENT EXECUTE FUNCTION public.pawl_guard_writes('KEY');
CREATE OR REPLACE FUNCTION pawl_guard_writes() RETURNS trigger
LANGUAGE plpgsql AS $$
DECLARE
  v_highest bigint;
BEGIN
  -- Before a row is written, returning null would silently skip the write.
  IF TG_NARGS <> 1 OR TG_LEVEL <> 'STATEMENT' THEN
    RAISE 'trigger % must be FOR EACH STATEMENT and have the key as its only argument', TG_NAME;
  END IF;

  -- A transaction that has passed the guard still has the row lock, so its token is still the newest.
  PERFORM FROM pawl_guard_tokens t WHERE t.key = TG_ARGV[0] AND t.used_at = now() AND t.used_by = txid_current();
  IF FOUND THEN
    RETURN NULL;
  END IF;

  IF current_setting('pawl.key', true) IS DISTINCT FROM TG_ARGV[0] THEN
    RAISE 'writes to % require the lock %', TG_TABLE_NAME, TG_ARGV[0] USING ERRCODE = 'PW002',
      DETAIL = format('On this connection, pawl.key is set to %L.', current_setting('pawl.key', true)),
      HINT = 'Call pawl_guard(key, token) first in the transaction, or use pawl run --guard postgres.';
  END IF;

  -- A holder that has not presented its token may have read before the previous one's last write.
  SELECT t.highest INTO v_highest FROM pawl_guard_tokens t WHERE t.key = TG_ARGV[0] FOR UPDATE;
  IF NOT FOUND OR v_highest < substring(current_setting('pawl.token', true) FROM '^[0-9]{1,18}$')::bigint THEN
    RAISE 'the fencing token for key % was not presented before this write to %', TG_ARGV[0], TG_TABLE_NAME
      USING ERRCODE = 'PW002',
      HINT = format('Call %I.pawl_guard() and commit before reading any data.', current_schema());
  END IF;

  PERFORM pawl_guard();
  RETURN NULL;
END
$$;

-- All roles must use the same table, whatever their own search path is.
DO $$
DECLARE
  v_function text;
BEGIN
  FOREACH v_function IN ARRAY ARRAY['pawl_guard(text, bigint)', 'pawl_guard()', 'pawl_guard_writes()'] LOOP
    -- An unqualified call could find a function that another role has defined.
    EXECUTE pg_catalog.format('ALTER FUNCTION %1$I.%2$s SET search_path = %1$I, pg_temp',
                              pg_catalog.current_schema(), v_function);
  END LOOP;
END
$$;
