
-- ARGV: remember, id, the rest of its minHold. Releases an exclusive hold, and keeps the key closed. Returns as release.lua does.
load(call('GET', HEAD))
local hold = exclusive
if not hold or hold.id ~= ARGV[2] then return '0' end
hold.id, hold.idle, hold.till = RESTING, '0', now + ARGV[3]
put(hold)
save()
return '1'
