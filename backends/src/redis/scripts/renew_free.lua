
-- The common case, as in acquire_free.lua: an exclusive hold without waiters keeps its ttl, its owner and its token. Returns the
-- answer, or nil and the head.
local function renew_free(request)
  local head = call('GET', HEAD)
  local before, token, till, after, ttl = match(head or '', '^(pawl1 (%d+) %- )(%d+)( %d+ %- . )x (%d+)')
  if not before or string.sub(head, #before + #till + #after + 1) ~= request or till + 0 <= now or token + 0 > now then
    return nil, head
  end
  call('SET', HEAD, before .. now + ttl .. after .. request, 'PX', remember)
  return 'extended 0'
end

local found
if #KEYS == 2 then
  local answer
  answer, found = renew_free(ARGV[2])
  if answer then return answer end
end
