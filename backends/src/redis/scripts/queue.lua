
-- Sends a hint (backend/hint.rs), and returns whether it was received. An ACL may forbid hints; that must not fail the call.
local function publish(entry, hint)
  local receivers = redis.pcall('PUBLISH', 'pawl:ch:' .. entry.channel, hint and hint .. ' ' .. match(HEAD, '|(.*)}$') or '')
  return type(receivers) == 'number' and receivers > 0
end

-- Turns an attempt, or its place, into a hold.
local function grant(entry, proposed)
  assign(entry, next_token(proposed))
  entry.kind, entry.since, entry.till, lost = HOLD, now_text, now + entry.ttl, nil
  put(entry)
end

-- Grants the free key to a place, and sends its sidecar the token. Returns false if the place does not allow that, or if its
-- sidecar is not connected. The grant stands whether or not the hint arrives, so an empty one finds out first whether there is a
-- receiver.
local function hand_over(place)
  local request, delay = match(place.note, '(%d+),(%d+)')
  if not request or (lost and lost.till + delay > now) or next_token() > MAX_TOKEN or not publish(place) then return false end
  grant(place)
  save()
  local behind = wanted(place)
  publish(place, 'G ' .. place.id .. ' ' .. request .. ' ' .. token .. (behind == '' and ' - 0' or behind))
  return true
end

-- Gives the free key to the exclusive place at the head, or notifies the places at the head that no holder blocks, except that
-- of the attempt `asking`.
local function wake(asking)
  if exclusive then return end
  local is_free = not first(HOLD)
  first(PLACE, function(place)
    if place.mode == 'x' and not is_free then return true end
    is_free = false
    if place.id ~= asking and not hand_over(place) then publish(place, 'T') end
    return place.mode == 'x'
  end)
end

-- When the holds that block an attempt end, or the lock delay does, or the place ahead; nil if the key is free for it. Holders
-- learn of an attempt that waits.
local function obstacle(attempt, order, age, delay)
  local till
  local function note(hold)
    if not conflicts(hold, attempt) then return true end
    till = hold.till
    if age then publish(hold, 'W ' .. attempt.mode .. ' ' .. age) end
  end
  if exclusive then note(exclusive) else first(HOLD, note) end
  if till then return till end
  if lost and lost.till + delay > now then return lost.till + delay end
  -- Without an order, new shared holders would keep an exclusive waiter from the key for ever.
  if order ~= 'fifo' and attempt.mode == 'x' then return nil end
  first(PLACE, function(place)
    local later = place.since - attempt.since
    if later > 0 or (later == 0 and place.id >= attempt.id) then return true end
    till = conflicts(place, attempt) and place.till or nil
    return till
  end)
  return till
end

-- `terms` is "ORDER DELAY", and "AGE KEEP REQUEST" if the attempt waits. `proposed` is a token if several nodes decide. Returns
-- "granted TOKEN PREVIOUS [MODE AGE]", with 0 for an unknown previous token, or "busy [AHEAD RETRY_IN [HOLDER]]", and the id.
local function acquire(claim, terms, proposed)
  local attempt = parse('0 0 - ' .. claim)
  local order, delay, waits = match(terms, '^(%a+) (%d+)(.*)')
  local age, keep, request = match(waits, '(%d+) (%d+) (%d+)')
  local own, previous = find(attempt.id), token
  if own and own.kind == TOMBSTONE then return 'busy', attempt.id end
  if own and own.kind == HOLD then
    own.idle = attempt.idle
    extend(own, attempt.ttl, attempt.owner)
    return 'granted ' .. token_of(own) .. ' 0' .. wanted(own), attempt.id
  end
  if own then drop(own) end
  -- The arrival of its caller. A place that the attempt had already keeps the earlier date.
  attempt.since = age and math.min(math.max(now - age, 0), own and own.since or now) .. '' or now_text
  local till = obstacle(attempt, order, age, delay)
  if not till then
    grant(attempt, proposed)
    wake(attempt.id)
    return 'granted ' .. token .. ' ' .. previous .. wanted(attempt), attempt.id
  end
  if age then
    attempt.kind, attempt.till = PLACE, now + keep
    -- One node of a quorum cannot grant the key. A shared hold needs a token that is newer than the requests of its leases.
    if attempt.mode == 'x' and not proposed then attempt.note = request .. ',' .. delay end
    put(attempt)
  end
  -- The attempt gave up its place, or polls: the head of the queue may have missed its hint.
  if own then wake(attempt.id) end
  local ahead = has_more and call('ZLEXCOUNT', ENTRIES, '(' .. PLACE, '(' .. (attempt.member or PLACE .. '~')) or 0
  local holder = exclusive or first(HOLD)
  return 'busy ' .. ahead .. ' ' .. till - now .. (holder and ' ' .. show(holder) or ''), attempt.id
end
