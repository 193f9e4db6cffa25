
-- ARGV: remember, id. Undoes a grant that has no majority: without a tombstone, because the attempt may be repeated, and without
-- a hint, because the callers that split the vote would try again at the same time. Returns as release.lua does.
load(call('GET', HEAD))
local hold = find_hold(ARGV[2])
if hold then drop(hold) end
save()
return hold and '1' or '0'
