
-- KEYS: the two keys of each lock. ARGV: remember, and for each lock its claim without IDLE. A hold that needs a new token has the
-- caller's proposal or "clock" before that. Returns a line for each lock: "extended TOKEN [MODE AGE]" with 0 for a token that is
-- kept, or "ended": such a hold is never taken anew. "failed" means that the hold must be renewed alone to see why.
local function renew(request, head)
  local proposed, ttl, id, owner = match(request, '^(%w-) ?[xs] (%d+) (%x+) %x+ (.*)')
  load(head)
  local hold, answer = find_hold(id), 'ended'
  if hold then
    if proposed ~= '' then assign(hold, next_token(tonumber(proposed))) end
    extend(hold, ttl, owner)
    answer = 'extended ' .. (proposed == '' and '0' or token) .. wanted(hold)
  end
  save()
  return answer
end

local function renew_any(request)
  local answer, head = renew_free(request)
  return answer or renew(request, head)
end

if #KEYS == 2 then return renew(ARGV[2], found) end
local answers = {}
for i = 1, #KEYS / 2 do
  HEAD, ENTRIES = KEYS[2 * i - 1], KEYS[2 * i]
  local is_answered, answer = pcall(renew_any, ARGV[i + 1])
  answers[i] = is_answered and answer or 'failed'
end
return table.concat(answers, '\n')
