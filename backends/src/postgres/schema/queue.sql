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
