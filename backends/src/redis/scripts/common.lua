
-- The kinds of entries. None is a hexadecimal digit, so no id begins with one.
local HOLD, PLACE, TOMBSTONE = 'h', 'q', 't'
local FORMAT = 'pawl1'
-- The longest lock delay of a policy: an expired hold is needed for so long.
local MAX_DELAY = 600000
-- The id of a hold that was released within its minHold. No call names it, and its end is no loss.
local RESTING = '0'

-- The fields of the head. `lost` is the hold that expired last.
local token, has_more, exclusive, lost
local is_changed

local function refuse_format()
  error(redis.error_reply('PAWLFORMAT the key has an unknown format'))
end

local function parse(text, kind, member)
  local till, since, note, idle, mode, ttl, id, channel, owner = match(text, '^(%d+) (%d+) (%S+) (%d) ([xs]) (%d+) (%x+) (%x+) (.*)')
  if not till then refuse_format() end
  return {
    text = text, kind = kind, member = member, till = till + 0, since = since, note = note,
    idle = idle, mode = mode, ttl = ttl, id = id, channel = channel, owner = owner,
  }
end

local function load(head)
  local more, entry
  token, more, entry = match(head or 'pawl1 0 -', '^pawl1 (%d+) ([+-]) ?(.*)')
  if not token then refuse_format() end
  is_changed, has_more, exclusive, lost = false, more == '+', nil, entry ~= '' and parse(entry, HOLD)
  if lost and lost.mode == 'x' and lost.till > now then exclusive, lost = lost, nil end
  if lost and lost.id == RESTING then lost = nil end
end

-- Writes the head after any change, so that it outlives the entries. It is kept until the clock has passed its token: tokens would
-- fall if it expired sooner.
local function save()
  if has_more and call('ZCARD', ENTRIES) <= 1 then
    call('DEL', ENTRIES)
    has_more, is_changed = false, true
  end
  if not is_changed then return end
  local entry, ahead = exclusive or lost, token - now
  local head = FORMAT .. ' ' .. token .. (has_more and ' +' or ' -') .. (entry and ' ' .. entry.text or '')
  call('SET', HEAD, head, 'PX', ahead > 0 and remember + ahead or remember)
  is_changed = false
end

local function drop(entry)
  if entry == exclusive or entry == lost then exclusive, lost = nil, nil end
  if entry.member then call('ZREM', ENTRIES, entry.member, entry.id .. ' ' .. entry.member) end
  entry.member, is_changed = nil, true
end

-- Writes a new or changed entry. ENTRIES expires with its last one, because the sidecars that would remove them may be gone.
-- The member FORMAT keeps the set from vanishing within a script, after which a Cluster that moves its slot would refuse commands.
local function put(e)
  drop(e)
  local till = e.till .. ''
  e.text = table.concat({ till, e.since, e.note, e.idle, e.mode, e.ttl, e.id, e.channel, e.owner }, ' ')
  if e.kind == HOLD and e.mode == 'x' then
    exclusive = e
    return
  end
  if not has_more and call('ZCARD', ENTRIES) > 0 then
    -- The head of these entries was deleted or evicted, and the key may have been granted since.
    if not call('ZSCORE', ENTRIES, FORMAT) then refuse_format() end
    call('DEL', ENTRIES)
  end
  local time = string.sub('0000000000000' .. (e.kind == PLACE and e.since or till), -13)
  e.member, has_more = e.kind .. time .. e.id .. ' ' .. e.text, true
  call('ZADD', ENTRIES, '0', FORMAT, '0', e.member, '0', e.id .. ' ' .. e.member)
  local needed = e.kind == HOLD and e.till + MAX_DELAY or e.till
  if call('PEXPIRETIME', ENTRIES) < needed then call('PEXPIREAT', ENTRIES, needed) end
end

-- The first live entry of a kind, or with an id, that `is_it` accepts. Holds and tombstones are in the order of their ends, places
-- in that of their arrivals. It removes the expired entries on its way, but reads at most `pages` times four.
local function first(prefix, is_it, pages)
  local after = has_more and prefix
  for _ = 1, pages or math.huge do
    if not after then return nil end
    local members = call('ZRANGE', ENTRIES, '(' .. after, '(' .. prefix .. '~', 'BYLEX', 'LIMIT', '0', '4')
    for _, found_member in ipairs(members) do
      local member, kind, text = match(found_member, '(([hqt])%x+ (.*))')
      local entry = parse(text, kind, member)
      if entry.till <= now then
        drop(entry)
        if kind == HOLD and not (lost and lost.till > entry.till) then lost = entry end
      elseif not is_it or is_it(entry) then
        return entry
      end
    end
    after = members[4]
  end
end

-- The hold, place or tombstone of an attempt: it has at most one.
local function find(id)
  if exclusive and exclusive.id == id then return exclusive end
  return first(id .. ' ')
end

local function find_hold(id)
  local entry = find(id)
  return entry and entry.kind == HOLD and entry
end

local function conflicts(one, other)
  return one.mode == 'x' or other.mode == 'x'
end

-- The token after the last one: the caller's proposal within the tolerance of this clock, or the clock.
local function next_token(proposed)
  return math.max(token + 1, math.min(math.max(proposed or now, now - TOLERANCE), now + TOLERANCE))
end

local function assign(hold, number)
  if number > MAX_TOKEN then
    error(redis.error_reply('PAWLCLOCK the clock of the server, or the last token of the key, is beyond the range of tokens'))
  end
  token = number == now and now_text or number .. ''
  hold.note = hold.mode == 's' and token or '-'
end

local function token_of(hold)
  return hold.mode == 's' and hold.note or token
end

-- A call that arrives late must not shorten a hold, so the rest of its time counts if that is longer than the claim's ttl. After
-- the clock was set back the rest is too long, so at most the last ttl of it counts.
local function extend(hold, ttl, owner)
  local left = math.min(hold.till - now, hold.ttl)
  hold.ttl = left > ttl + 0 and left or ttl
  hold.till, hold.owner = now + hold.ttl, owner
  put(hold)
end

-- " MODE AGE" of the oldest place that a hold blocks, or an empty text.
local function wanted(hold)
  local place = has_more and first(PLACE, function(place) return conflicts(place, hold) end)
  return place and ' ' .. place.mode .. ' ' .. math.max(now - place.since, 0) or ''
end

-- "MODE TOKEN HELD_FOR EXPIRES_IN IDLE OWNER"
local function show(hold)
  return table.concat({ hold.mode, token_of(hold), math.max(now - hold.since, 0), hold.till - now, hold.idle, hold.owner }, ' ')
end
