
-- ARGV: keep_tokens, followed by the arguments of acquire() in queue.lua.
-- Returns the reply of acquire().
load_head(stored_head)
local reply = acquire(unpack(ARGV, 2))
save_head()
return reply
