
-- Turns an attempt or a queue entry into a hold.
local function grant(entry, new_token)
  assign_token(entry, new_token)
  entry.kind = HOLD
  entry.since = now_text
  entry.expiry = now + entry.ttl
  expired = nil
  write_entry(entry)
end

-- Grants the free key to a waiter, and sends the token to its sidecar. Returns false if the waiter
-- cannot receive a handover now, or if its sidecar is not connected.
--
-- The grant is valid whether or not the hint arrives, so an empty message is published first to
-- check that there is a receiver.
local function hand_over(waiter)
  local sequence, lock_delay = match(waiter.extra, '(%d+),(%d+),b')
  if not sequence or is_paused or (expired and expired.expiry + lock_delay > now) then
    return false
  end

  local new_token = next_token()
  if not is_in_range(new_token) or not publish(waiter) then return false end

  grant(waiter, new_token)
  save_head()

  local behind = format_blocked_waiter(waiter)
  if behind == '' then behind = ' - 0' end
  publish(waiter, HINT_GRANTED .. ' ' .. waiter.id .. ' ' .. sequence .. ' ' .. token .. behind)
  return true
end

-- Hands a free key over to the first waiter, if that waiter is exclusive. Otherwise, or if that
-- fails, sends a hint to the waiters at the front of the queue that no holder blocks. The attempt
-- `caller_id` is skipped, because it gets the script's reply.
local function wake_waiters(caller_id)
  if exclusive then return end

  local is_free = not find_first(HOLD)
  find_first(QUEUED, function(waiter)
    if waiter.mode == MODE_EXCLUSIVE and not is_free then return true end

    is_free = false
    if waiter.id ~= caller_id and not hand_over(waiter) then publish(waiter, HINT_TRY) end
    return waiter.mode == MODE_EXCLUSIVE
  end)
end

-- Orders holds by their tokens, but puts those that only keep the key closed last.
local function rank(hold)
  local is_vacant = hold.state ~= STATE_IN_USE and hold.state ~= STATE_MAY_IDLE
  return token_of(hold) + (is_vacant and MAX_TOKEN or 0)
end

-- Returns the time until which an attempt is blocked, or nil if it can be granted now. The second
-- result is the cause: "hold", "delay" for the lock delay, "queue" for an earlier waiter, or
-- "recovering", whose end only a check can tell. The third is the oldest hold that blocks it, so
-- that all Redlock nodes name the same one. A hold that only keeps the key closed is named only if
-- none is in use.
--
-- If the attempt waits (`age` is set), the holders that block it are notified.
local function blocked_until(attempt, order, age, lock_delay)
  if is_paused then return now, 'recovering' end

  local until_time, holder
  local function check_hold(hold)
    if not conflicts(hold, attempt) then return true end
    until_time = hold.expiry
    if not holder or rank(hold) < rank(holder) then holder = hold end
    if age then publish(hold, HINT_WANTED .. ' ' .. attempt.mode .. ' ' .. age) end
  end
  if exclusive then check_hold(exclusive) else find_first(HOLD, check_hold) end
  if holder then return until_time, 'hold', holder end

  if expired and expired.expiry + lock_delay > now then
    return expired.expiry + lock_delay, 'delay'
  end

  -- Without FIFO order, only an exclusive attempt may skip the queue. If shared attempts could too,
  -- they would starve an exclusive waiter.
  if order ~= 'fifo' and attempt.mode == MODE_EXCLUSIVE then return nil end

  find_first(QUEUED, function(waiter)
    local later_by = waiter.since - attempt.since
    if later_by > 0 or (later_by == 0 and waiter.id >= attempt.id) then return true end

    until_time = conflicts(waiter, attempt) and waiter.expiry or nil
    return until_time
  end)
  return until_time, 'queue'
end

-- Tries to acquire the lock.
--
-- `options` is "ORDER DELAY", followed by "AGE ENTRY_TTL SEQUENCE" if the attempt waits. SEQUENCE
-- is missing if it accepts no handover. `proposed` is the caller's proposal for the token, if this
-- server is a Redlock node.
--
-- Returns the reply and the attempt's id. The reply is "granted TOKEN PREVIOUS [MODE AGE]", where
-- PREVIOUS is 0 if the previous token is unknown, or "busy CAUSE AHEAD RETRY_IN [HOLDER]". The
-- reply to an attempt that was abandoned is "busy abandoned". In a recovery pause, one that already
-- has its hold gets "busy recovering".
local function acquire(claim, options, proposed)
  local attempt = parse_claim(claim)
  local order, lock_delay, queue_options = match(options, '^(%a+) (%d+)(.*)')
  local age, entry_ttl, sequence = match(queue_options, '(%d+) (%d+) ?(%d*)')

  -- The attempt may already have been abandoned, granted or queued.
  local existing, previous = find_entry(attempt.id), token
  if existing and existing.kind == TOMBSTONE then return 'busy abandoned', attempt.id end
  if existing and existing.kind == HOLD then
    if is_paused then return 'busy recovering', attempt.id end

    existing.state = attempt.state
    extend_hold(existing, attempt.ttl, attempt.owner)
    return 'granted ' .. token_of(existing) .. ' 0' .. format_blocked_waiter(existing), attempt.id
  end
  if existing then remove_entry(existing) end

  -- Backdate the attempt to its caller's arrival, or to its previous queue entry if that is
  -- earlier.
  if age then
    local arrival = math.max(now - age, 0)
    attempt.since = math.min(arrival, existing and existing.since or now) .. ''
  else
    attempt.since = now_text
  end

  local retry_at, cause, holder = blocked_until(attempt, order, age, lock_delay)
  if not retry_at then
    grant(attempt, next_token(proposed))
    wake_waiters(attempt.id)
    return 'granted ' .. token .. ' ' .. previous .. format_blocked_waiter(attempt), attempt.id
  end

  if age then
    attempt.kind, attempt.expiry = QUEUED, now + entry_ttl
    -- A sidecar never retains a hold for which it has waited.
    attempt.state = STATE_IN_USE
    -- Allow a handover, with two exceptions: a single Redlock node cannot grant the key, and a
    -- shared hold needs a token that is newer than the requests of its leases.
    if sequence ~= '' and attempt.mode == MODE_EXCLUSIVE and not proposed then
      attempt.extra = sequence .. ',' .. lock_delay .. ',b'
    end
    write_entry(attempt)
  end

  -- The attempt has left the queue or is polling. The first waiter may have missed its hint.
  if existing and not is_paused then wake_waiters(attempt.id) end

  local ahead = has_entries
    and call('ZLEXCOUNT', ENTRIES, '(' .. QUEUED, '(' .. (attempt.member or QUEUED .. '~'))
    or 0
  local reply = 'busy ' .. cause .. ' ' .. ahead .. ' ' .. retry_at - now
  return holder and reply .. ' ' .. format_holder(holder) or reply, attempt.id
end
