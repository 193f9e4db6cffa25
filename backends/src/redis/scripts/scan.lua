
-- Takes one step of a scan of this server, and finds the heads that may have a hold. A head
-- outlives its holds by far, so most are left out here.
--
-- Returns "forbidden" if the user may not scan, and otherwise the next cursor, followed by the
-- names.
local cursor, pattern, count = ARGV[1], ARGV[2], ARGV[3] + 0

-- The number of members that the ENTRIES of a step's locks may have together. The server is blocked
-- while inspect_batch.lua reads them, so a step with more is shortened.
local MAX_MEMBERS = 2000

if not redis.acl_check_cmd('SCAN', cursor) then return 'forbidden' end

-- Returns whether a head may have a hold, and the number of members in its ENTRIES.
local function examine(name)
  -- An inspection reports why a head cannot be read.
  local head = redis.pcall('GET', name)
  if type(head) ~= 'string' then return head, 0 end

  -- "pawl1 TOKEN MORE [EXPIRY ...]". Shared holds are among the entries.
  local more, expiry = match(head, '^pawl1%f[; ]%S* %d+ ([+-]) ?(%d*)')
  if more == '-' then return (tonumber(expiry) or 0) > now, 0 end
  return true, tonumber(redis.pcall('ZCARD', name .. ':e')) or 0
end

while true do
  local step = call('SCAN', cursor, 'MATCH', pattern, 'COUNT', count)
  local reply, total_members = { step[1] }, 0
  for _, name in ipairs(step[2]) do
    local may_have_hold, members = examine(name)
    if may_have_hold then reply[#reply + 1] = name end
    total_members = total_members + members
  end

  if total_members <= MAX_MEMBERS or count == 1 then return reply end
  count = math.ceil(count / 4)
end
