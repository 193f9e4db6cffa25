
-- The fast path of a renewal (compare acquire_free.lua): the hold is exclusive, has no waiters, and
-- keeps its ttl, owner and token. Returns the reply, or nil and the head if this does not apply.
local function renew_uncontended(request)
  local head = call('GET', HEAD)

  -- `before` and `after` surround the expiry. The rest of the head must equal the request.
  local before, token, expiry, after, ttl =
    match(head or '', '^(pawl1 (%d+) %- )(%d+)( %d+ %- . )x (%d+)')
  if not before
    or string.sub(head, #before + #expiry + #after + 1) ~= request
    or expiry + 0 <= now
    or token + 0 > now
  then
    return nil, head
  end

  call('SET', HEAD, before .. now + ttl .. after .. request, 'PX', keep_tokens)
  return 'extended 0'
end

local stored_head
if #KEYS == 2 then
  local reply
  reply, stored_head = renew_uncontended(ARGV[2])
  if reply then return reply end
end
