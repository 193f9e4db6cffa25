
-- Takes one step of a scan of this server, and finds the marks, or the heads that may have a hold.
-- A head outlives its holds by far, so most are left out here.
--
-- Returns "forbidden" if the user may not scan, and otherwise the next cursor, followed by the
-- names.
local cursor, pattern, count = ARGV[1], ARGV[2], ARGV[3] + 0

-- The number of members that the ENTRIES of a step's locks may have together. The server is blocked
-- while inspect_batch.lua reads them, so a step with more is shortened.
local MAX_MEMBERS = 2000
-- This many bytes of a mark count as one member, which allows 20 full marks on one server. Redlock
-- reads the marks of several steps together, and asks for fewer keys in each.
local MARK_BYTES_PER_MEMBER = count / 2

if not redis.acl_check_cmd('SCAN', cursor) then return 'forbidden' end

-- Returns whether a name belongs in the reply, and the number of members that it counts as.
local function examine(name)
  -- inspect_batch.lua reports why a value cannot be read.
  local value = redis.pcall('GET', name)
  if type(value) ~= 'string' then return value, 0 end
  if string.sub(name, -1) ~= '}' then return true, #value / MARK_BYTES_PER_MEMBER end

  -- "pawl1 TOKEN MORE [EXPIRY ...]". Shared holds are among the entries.
  local more, expiry = match(value, '^pawl1%f[; ]%S* %d+ ([+-]) ?(%d*)')
  if more == '-' then return (tonumber(expiry) or 0) > now, 0 end
  return true, tonumber(redis.pcall('ZCARD', name .. ':e')) or 0
end

while true do
  local step = call('SCAN', cursor, 'MATCH', pattern, 'COUNT', count)
  local reply, total_members = { step[1] }, 0
  for _, name in ipairs(step[2]) do
    local is_wanted, members = examine(name)
    if is_wanted then reply[#reply + 1] = name end
    total_members = total_members + members
    if total_members > MAX_MEMBERS and count > 1 then break end
  end

  if total_members <= MAX_MEMBERS or count == 1 then return reply end
  count = math.ceil(count / 4)
end
