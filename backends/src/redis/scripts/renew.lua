
-- Renews one or more holds.
--
-- KEYS: the head and the entries of each lock, and then the floors, if any.
-- ARGV: keep_tokens, then each lock's GRANT and its CLAIM without STATE. If a hold needs a new
-- token, its claim is prefixed with the caller's proposal or with "clock". If it is vacant, the
-- prefix is "state" and its new STATE.
--
-- Returns one line for each lock:
-- * "extended TOKEN [MODE AGE]", where TOKEN is 0 if the hold keeps its token.
-- * "ended" if the hold no longer exists. A renewal never acquires it again.
-- * "failed" after an error. The caller must renew that hold on its own to see the error.
local function renew(request)
  local grant_token, prefix, ttl, id, owner =
    match(request, '^(%d+) (%w-) ?[xs] (%d+) (%x+) %x+ (.*)')
  load_head(call('GET', HEAD))

  local hold, reply = find_hold(id), 'ended'
  if hold and is_grant(hold, grant_token) then
    local state = match(prefix, '^state(%d)')
    local needs_token = prefix ~= '' and not state
    if needs_token then assign_token(hold, next_token(tonumber(prefix))) end
    hold.state = state or hold.state
    extend_hold(hold, ttl, owner)
    reply = 'extended ' .. (needs_token and token or '0') .. format_blocked_waiter(hold)
  end

  save_head()
  return reply
end

if #ARGV == 2 then return renew(ARGV[2]) end

local replies = {}
for i = 1, #ARGV - 1 do
  HEAD, ENTRIES = KEYS[2 * i - 1], KEYS[2 * i]
  local ok, reply = pcall(renew, ARGV[i + 1])
  replies[i] = ok and reply or 'failed'
end
return table.concat(replies, '\n')
