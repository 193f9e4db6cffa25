-- Takes one step of a scan of this server, and finds the heads that may have a hold. A head
-- outlives its holds by far, so most are left out here.
--
-- Returns "forbidden" if the user may not scan, and otherwise the next cursor, followed by the
-- names.
local cursor, pattern, count = unpack(ARGV)

if not redis.acl_check_cmd('SCAN', cursor) then return 'forbidden' end

local function may_have_hold(name)
  -- An inspection reports why a head cannot be read, or follows it to another node.
  local head = redis.pcall('GET', name)
  if type(head) ~= 'string' then return head end

  -- "pawl1 TOKEN MORE [EXPIRY ...]". Shared holds are among the entries.
  local more, expiry = string.match(head, '^pawl1%f[; ]%S* %d+ ([+-]) ?(%d*)')
  return more ~= '-' or (tonumber(expiry) or 0) > now
end

local step = call('SCAN', cursor, 'MATCH', pattern, 'COUNT', count)
local reply = { step[1] }
for _, name in ipairs(step[2]) do
  if may_have_hold(name) then reply[#reply + 1] = name end
end
return reply
