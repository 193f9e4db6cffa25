
-- ARGV: remember, and the arguments of acquire(), whose answer it returns.
load(found)
local answer = acquire(unpack(ARGV, 2))
save()
return answer
