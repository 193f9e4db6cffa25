
-- The kinds of entries. None of these letters is a hexadecimal digit, so no id starts with one.
local HOLD, QUEUED, TOMBSTONE = 'h', 'q', 't'
-- The values of an entry's fields (see prelude.lua). The scripts only pass the other states on.
local STATE_IN_USE, STATE_MAY_IDLE, STATE_MIN_HOLD = '0', '1', '4'
local MODE_EXCLUSIVE, MODE_SHARED = 'x', 's'
local NO_EXTRA = '-'

local FORMAT = 'pawl1'
local CLAIM_PATTERN = '(%d) ([xs]) (%d+) (%x+) (%x+) (.*)'
local ENTRY_PATTERN = '^(%d+)%f[; ](%S*) (%d+) (%S+) ' .. CLAIM_PATTERN

-- The maximum lock delay of a policy. An expired hold must be remembered for this long.
local MAX_LOCK_DELAY = 600000
-- The id given to a hold that was released before its minHold had passed. No call uses this id, and
-- the expiry of such a hold does not start a lock delay.
local MIN_HOLD_ID = '0'
-- How far a token may raise a floor above the clock.
local MAX_FLOOR_LEAD = 100
-- The number of a millisecond's last block.
local LAST_BLOCK = 31

-- The fields of the head, set by load_head(). `expired` is the hold that expired last.
local head_additions, token, has_entries, exclusive, expired
local is_changed

local function raise_format_error()
  error(redis.error_reply('PAWLFORMAT the key has an unknown format'))
end

-- Fail before any write if the floors have another type.
if FLOORS then call('ZCARD', FLOORS) end

-- Returns the token that is stored as a millisecond and additions, and the other additions.
local function join_block(millis, additions)
  if additions == '' then return millis, '' end

  local block, block_millis = match(additions, ';block=((%d+)%.%d%d)')
  return block_millis == millis and block or millis, (string.gsub(additions, ';block=[^;]*', ''))
end

-- Returns the millisecond of a token, and the addition for its block. Other text stays as it is.
local function split_block(text)
  local millis = match(text, '^(%d+)%.')
  if millis then return millis, ';block=' .. text end
  return text, ''
end

-- Parses a CLAIM into a new entry. The caller sets `kind`, `expiry` and `since` before storing it.
local function parse_claim(text)
  local additions, claim = split_claim(text)
  local state, mode, ttl, id, channel, owner = match(claim, '^' .. CLAIM_PATTERN)
  if not state then raise_format_error() end

  return {
    state = state, mode = mode, ttl = ttl, id = id, channel = channel, owner = owner,
    extra = NO_EXTRA, additions = additions,
  }
end

-- Parses an ENTRY. `member` is its member in ENTRIES, if it is stored there.
local function parse_entry(text, kind, member)
  local expiry, additions, since, extra, state, mode, ttl, id, channel, owner =
    match(text or '', ENTRY_PATTERN)
  if not expiry then raise_format_error() end
  extra, additions = join_block(extra, additions)

  return {
    text = text, kind = kind, member = member, expiry = expiry + 0, since = since, extra = extra,
    state = state, mode = mode, ttl = ttl, id = id, channel = channel, owner = owner,
    additions = additions,
  }
end

-- Parses the value of HEAD, which is false if the key does not exist.
local function load_head(head)
  local more, entry
  head_additions, token, more, entry =
    match(head or 'pawl1 0 -', '^pawl1%f[; ](%S*) (%d+) ([+-]) ?(.*)')
  if not token then raise_format_error() end
  token, head_additions = join_block(token, head_additions)

  is_changed = false
  has_entries = more == '+'
  exclusive = nil
  expired = entry ~= '' and parse_entry(entry, HOLD)

  -- The stored hold counts as expired, unless it is exclusive and still has time left.
  if expired and expired.mode == MODE_EXCLUSIVE and expired.expiry > now then
    exclusive, expired = expired, nil
  end
  if expired and expired.id == MIN_HOLD_ID then expired = nil end
end

local function read_floor()
  return FLOORS and tonumber(call('ZSCORE', FLOORS, floor_member(HEAD))) or 0
end

-- Raises the head's floor to the millisecond of its token, and returns whether it could.
--
-- A key whose tokens are ahead of the clock must not take other keys with it, which would then lose
-- the clock's protection against a loss of data. A floor that is already ahead shows that the clock
-- was set back instead.
local function raise_floor(millis)
  local limit = now + MAX_FLOOR_LEAD
  if not FLOORS or (millis + 0 > limit and read_floor() <= limit) then return false end

  call('ZADD', FLOORS, 'GT', millis, floor_member(HEAD))
  return true
end

-- Writes the head if anything has changed, even just an entry, so that it outlives the entries.
local function save_head()
  -- The set is empty if only the FORMAT member is left.
  if has_entries and call('ZCARD', ENTRIES) <= 1 then
    call('DEL', ENTRIES)
    has_entries, is_changed = false, true
  end
  if not is_changed then return end

  -- No script runs when the head expires, so the floor must cover its token now. Otherwise the head
  -- is kept until the clock is far past its token (invariant: Increasing tokens).
  local millis, block = split_block(token)
  local lifetime = keep_tokens + math.max(millis - now, 0)
  if raise_floor(millis) then
    local entries_end = has_entries and call('PEXPIRETIME', ENTRIES) or now
    lifetime = math.max(exclusive and exclusive.expiry or now, entries_end) - now + KEEP_UNUSED
  end

  local entry = exclusive or expired
  local head = FORMAT .. head_additions .. block .. ' ' .. millis .. (has_entries and ' +' or ' -')
    .. (entry and ' ' .. entry.text or '')
  call('SET', HEAD, head, 'PX', lifetime .. '')
  is_changed = false
end

local function remove_entry(entry)
  if entry == exclusive or entry == expired then exclusive, expired = nil, nil end
  if entry.member then call('ZREM', ENTRIES, entry.member, entry.id .. ' ' .. entry.member) end
  entry.member, is_changed = nil, true
end

-- Stores a new or changed entry: an exclusive hold in the head, anything else in ENTRIES.
local function write_entry(entry)
  remove_entry(entry)

  local expiry = entry.expiry .. ''
  local extra, block = split_block(entry.extra)
  entry.text = table.concat({
    expiry .. entry.additions .. block, entry.since, extra, entry.state, entry.mode, entry.ttl,
    entry.id, entry.channel, entry.owner,
  }, ' ')
  if entry.kind == HOLD and entry.mode == MODE_EXCLUSIVE then
    exclusive = entry
    return
  end

  if not has_entries and call('ZCARD', ENTRIES) > 0 then
    -- These entries are stale: their head was deleted or evicted, and the key may have been granted
    -- since.
    if not call('ZSCORE', ENTRIES, FORMAT) then raise_format_error() end
    call('DEL', ENTRIES)
  end

  -- Members are sorted by their bytes, so the time is padded to 13 digits.
  local time = string.sub('0000000000000' .. (entry.kind == QUEUED and entry.since or expiry), -13)
  entry.member = entry.kind .. time .. entry.id .. ' ' .. entry.text
  has_entries = true

  -- The FORMAT member keeps the set from disappearing in the middle of a script. If it did, a
  -- cluster that is migrating the hash slot would refuse the script's remaining commands.
  call('ZADD', ENTRIES, '0', FORMAT, '0', entry.member, '0', entry.id .. ' ' .. entry.member)

  -- The set expires with its last entry, because the sidecars that would clean it up may be gone.
  local keep_until = entry.kind == HOLD and entry.expiry + MAX_LOCK_DELAY or entry.expiry
  if call('PEXPIRETIME', ENTRIES) < keep_until then call('PEXPIREAT', ENTRIES, keep_until) end
end

-- Returns the first live entry that has this prefix (a kind, or "<id> ") and satisfies the optional
-- predicate. Holds and tombstones are sorted by expiry, and queue entries by arrival.
--
-- Expired entries are removed along the way. At most `max_pages` pages of four members are read.
local function find_first(prefix, predicate, max_pages)
  local after = has_entries and prefix
  for _ = 1, max_pages or math.huge do
    if not after then return nil end

    local members =
      call('ZRANGE', ENTRIES, '(' .. after, '(' .. prefix .. '~', 'BYLEX', 'LIMIT', '0', '4')
    for _, found_member in ipairs(members) do
      local member, kind, text = match(found_member, '(([hqt])%x+ (.*))')
      local entry = parse_entry(text, kind, member)
      if entry.expiry <= now then
        remove_entry(entry)
        if kind == HOLD and not (expired and expired.expiry > entry.expiry) then expired = entry end
      elseif not predicate or predicate(entry) then
        return entry
      end
    end

    after = members[4]
  end
end

-- Returns the hold, queue entry or tombstone of an attempt. An attempt has at most one of them.
local function find_entry(id)
  if exclusive and exclusive.id == id then return exclusive end
  return find_first(id .. ' ')
end

local function find_hold(id)
  local entry = find_entry(id)
  return entry and entry.kind == HOLD and entry
end

-- Returns whether a hold is the one that a call means. After a failover, a queue entry that the
-- replica still has can be granted again, with the same id and a new token.
local function is_grant(hold, grant_token)
  return hold.mode == MODE_SHARED or grant_token == ANY_GRANT or grant_token == token
end

local function conflicts(one, other)
  return one.mode == MODE_EXCLUSIVE or other.mode == MODE_EXCLUSIVE
end

-- Returns a token above the last one, or above the floor if the head has none. That is the current
-- millisecond if the clock has passed the last token, and otherwise the next block.
--
-- `proposed` replaces the clock, within CLOCK_TOLERANCE of it.
local function next_token(proposed)
  local clock_ms = math.min(math.max(proposed or now, now - CLOCK_TOLERANCE), now + CLOCK_TOLERANCE)
  local millis, block = match(token, '^(%d+)%.?(%d*)')
  local last = token == NO_TOKEN and read_floor() or millis + 0

  if last < clock_ms then return clock_ms == now and now_text or clock_ms .. '' end
  if token == NO_TOKEN then return last + 1 .. '' end
  if block == '' or block + 0 >= LAST_BLOCK then return last + 1 .. '.01' end
  return string.format('%s.%02d', millis, block + 1)
end

local function is_in_range(new_token)
  return math.floor(new_token + 0) <= MAX_TOKEN
end

local function assign_token(hold, new_token)
  if not is_in_range(new_token) then
    error(redis.error_reply('PAWLCLOCK the clock of the server, or the last token of the key, is beyond the range of tokens'))
  end

  token = new_token
  hold.extra = hold.mode == MODE_SHARED and token or NO_EXTRA
end

local function token_of(hold)
  return hold.extra ~= NO_EXTRA and hold.extra or token
end

-- Extends a hold. A delayed call must not shorten it, so the remaining time is used if it is longer
-- than `ttl`. The remaining time is capped at the previous ttl, because it is too long after the
-- clock has been set back.
local function extend_hold(hold, ttl, owner)
  local remaining = math.min(hold.expiry - now, hold.ttl)
  hold.ttl = remaining > ttl + 0 and remaining or ttl
  hold.expiry, hold.owner = now + hold.ttl, owner
  write_entry(hold)
end

-- Returns " MODE AGE" for the oldest waiter that a hold blocks, or an empty string.
local function format_blocked_waiter(hold)
  local waiter = has_entries
    and find_first(QUEUED, function(queued) return conflicts(queued, hold) end)
  return waiter and ' ' .. waiter.mode .. ' ' .. math.max(now - waiter.since, 0) or ''
end

-- Returns "MODE TOKEN HELD_FOR EXPIRES_IN STATE ID OWNER". The hold's ADDITIONS follow ID directly.
local function format_holder(hold)
  return table.concat({
    hold.mode, token_of(hold), math.max(now - hold.since, 0), hold.expiry - now, hold.state,
    hold.id .. hold.additions, hold.owner,
  }, ' ')
end
