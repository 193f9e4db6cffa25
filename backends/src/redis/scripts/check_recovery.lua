
-- Starts, extends or ends the recovery pause, and notes a ttl that is in use.
--
-- KEYS[1]: the recovery record, "pawl1 EPOCH PAUSE_END RUN_ID PROMOTION TTL OLDER_TTL ROTATE_AT".
-- It never expires, because its absence starts a pause on a server that was promoted or flushed.
--
-- EPOCH      When the record was created, or first found on another server. Holds from before that
--            time may be lost.
-- PAUSE_END  When grants may resume, or 0 once they have.
-- RUN_ID     The server's run_id, which changes with each restart.
-- PROMOTION  Its master_replid2, which changes with each promotion. It is all zeros if the server
--            has been a primary since its start, or since it dropped an unused backlog.
-- TTL        The longest ttl that was noted since the last rotation, which made it OLDER_TTL.
-- ROTATE_AT  When all holds that rely on OLDER_TTL have expired.
--
-- The caller may use `used_ttl` for `note_lifetime` after this call. The `known_` arguments are
-- what it last read from the record, or 0, and `holds_left` is how long its own holds from that
-- epoch may still last. Only a Cluster has `known_server`, the SERVER that this node last returned.
-- After that come the names of other records in the node's hash slots.
--
-- `role` is "full", "guest" or "reader". The policy of the last two is not that of the sidecars, so
-- it only serves to estimate the pause of a missing record. They neither rotate the ttls nor begin
-- a pause, which is then pending. A reader writes nothing at all.
--
-- Returns "EPOCH PAUSE_LEFT TTL LONGEST_TTL FLUSHES IS_PENDING SERVER". Returns "unidentified" if
-- INFO is unavailable, and "single-slot" if pause.lua would be unable to read the record.
local RECORD = KEYS[1]
local role, own_ttl, used_ttl, note_lifetime = unpack(ARGV, 2, 5)
local known_epoch, known_ttl, holds_left, known_server = unpack(ARGV, 6, 9)
local other_records = { unpack(ARGV, 10) }
local max = math.max
local policy_ttl = role == 'full' and own_ttl or 0

-- A few reads that fail prove nothing, because their hash slots may be leaving this node.
local function can_read_other_slots()
  for _, name in ipairs(other_records) do
    if type(redis.pcall('GET', name)) ~= 'table' then return true end
  end
  return #other_records < 12
end

-- Returns how often any database was emptied since the server's start, or 0 if it does not tell.
local function count_flushes()
  local stats, count = redis.pcall('INFO', 'commandstats'), 0
  if type(stats) ~= 'string' then return 0 end

  for _, command in ipairs({ 'flushall', 'flushdb', 'swapdb' }) do
    count = count + (match(stats, '\ncmdstat_' .. command .. ':calls=(%d+)') or 0)
  end
  return count
end

local info = redis.pcall('INFO', 'server', 'replication')
if type(info) ~= 'string' then return 'unidentified' end

local run_id = match(info, '\nrun_id:(%w+)')
local uptime = match(info, '\nuptime_in_seconds:(%-?%d+)')
local promotion = match(info, '\nmaster_replid2:(%w+)') or '0'
if not (run_id and uptime) then return 'unidentified' end

local flushes = count_flushes()
local server = run_id .. '/' .. promotion .. '/' .. flushes
local was_promoted = not match(promotion, '^0+$')

local stored = call('GET', RECORD)
if not can_read_other_slots() then return 'single-slot' end

local additions, epoch, pause_end, stored_run_id, stored_promotion, ttl, older_ttl, rotate_at =
  match(stored or 'pawl1 0 0 0 0 0 0 0',
    '^pawl1%f[; ](%S*) (%d+) (%d+) (%w+) (%w+) (%d+) (%d+) (%d+)$')
if not epoch then error(redis.error_reply('PAWLFORMAT the key has an unknown format')) end

-- Holds that a restart has lost are older than the process, whose uptime is rounded by up to a
-- second.
local started_at = now - max(uptime - 1, 0) * 1000

-- A promoted server that had no backlog forgets its promotion when its first replica gives it one.
-- In a Cluster, another server's record is no sign of that, because records move.
local has_backlog = match(info, '\nrepl_backlog_active:1')
local may_be_promoted = was_promoted or (has_backlog and not known_server)

-- The record is missing, or another server wrote it.
local is_foreign = run_id ~= stored_run_id or (was_promoted and promotion ~= stored_promotion)
local lost_ttl = 0
if is_foreign then
  ttl = max(ttl, older_ttl, policy_ttl)
  lost_ttl = stored and ttl or own_ttl

  -- An old server without a record is in its first use, unless it was flushed, or was a replica
  -- that has missed the record. The time of a flush or a promotion is unknown.
  local may_be_recent = was_promoted or (stored and may_be_promoted) or (not stored and flushes > 0)
  local lost_until = started_at + lost_ttl
  if may_be_recent and known_server ~= server then lost_until = now + lost_ttl end

  -- A resharding brings another node's record to a node that has lost nothing.
  local has_moved = stored and known_server and (known_server == server or lost_until <= now)
  if not has_moved then epoch, pause_end = now_text, max(pause_end, lost_until) end
elseif policy_ttl + 0 > max(ttl, older_ttl) then
  -- A sidecar with a shorter ttl was the first to find the loss.
  local counts_from_epoch = pause_end + 0 > now and (may_be_promoted or flushes > 0)
  pause_end = max(pause_end, (counts_from_epoch and epoch or started_at) + policy_ttl)
end

-- The caller has seen an earlier epoch, so it may know of a flush, or of holds the record missed.
if known_epoch ~= '0' and known_epoch ~= epoch then
  ttl = max(ttl, known_ttl, holds_left)
  pause_end = max(pause_end, epoch + known_ttl, now + holds_left)
end

if role == 'full' and rotate_at + 0 <= now then
  older_ttl, ttl, rotate_at = ttl, 0, now + note_lifetime + ttl
end
ttl = max(ttl, used_ttl, policy_ttl)
local longest_ttl = max(ttl, older_ttl)

-- The limit applies after the clock has been set back.
local pause_left = math.min(max(pause_end - now, 0), max(longest_ttl, lost_ttl))
pause_end = pause_left > 0 and now + pause_left or 0

local record =
  { 'pawl1' .. additions, epoch, pause_end, run_id, promotion, ttl, older_ttl, rotate_at }
local is_pending = role ~= 'full' and is_foreign and pause_left > 0
if role ~= 'reader' and not is_pending then call('SET', RECORD, table.concat(record, ' ')) end

local reply = { epoch, pause_left, ttl, longest_ttl, flushes, is_pending and 1 or 0, server }
return table.concat(reply, ' ')
