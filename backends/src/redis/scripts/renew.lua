
-- Renews one or more holds.
--
-- KEYS has the head and the entries of each lock, and then the floors, if any. Each lock has one
-- request, "GRANT [CHANGE] MODE TTL ID CHANNEL OWNER". If the hold needs a new token, CHANGE is the
-- caller's proposal or "clock". If the hold is vacant, CHANGE is "state" and its new STATE. If it
-- will no longer be retained, CHANGE is "use".
--
-- Returns one line for each lock:
-- * "extended TOKEN [MODE AGE]", where TOKEN is 0 if the hold keeps its token.
-- * "break TOKEN [MODE AGE]" likewise, if the hold also has a request to break a lease.
-- * "ended" if the hold no longer exists. A renewal never acquires it again.
-- * "failed" after an error. The caller must renew that hold on its own to see the error.
local requests = { unpack(ARGV, 2) }

local function renew(request)
  local grant_token, change, ttl, id, owner =
    match(request, '^([%d.]+) (%w-) ?[xs] (%d+) (%x+) %x+ (.*)')
  load_head(call('GET', HEAD))

  local hold, reply = find_hold(id), 'ended'
  if hold and is_grant(hold, grant_token) then
    local new_state = match(change, '^state(%d)')
    local needs_token = change ~= '' and change ~= 'use' and not new_state
    if needs_token then assign_token(hold, next_token(tonumber(change))) end

    if change == 'use' and hold.state == STATE_MAY_IDLE then new_state = STATE_IN_USE end
    hold.state = new_state or hold.state
    extend_hold(hold, ttl, owner)
    reply = (break_revision(hold) % 2 == 1 and 'break ' or 'extended ')
      .. (needs_token and token or NO_TOKEN) .. format_blocked_waiter(hold)
  end

  save_head()
  return reply
end

if #requests == 1 then return renew(requests[1]) end

local replies = {}
for i, request in ipairs(requests) do
  HEAD, ENTRIES = KEYS[2 * i - 1], KEYS[2 * i]
  local ok, reply = pcall(renew, request)
  replies[i] = ok and reply or 'failed'
end
return table.concat(replies, '\n')
