
-- Tries to acquire the lock. acquire() in queue.lua describes the arguments and the reply.
local claim, options, proposed_token = unpack(ARGV, 2)

load_head(stored_head)
local reply = acquire(claim, options, proposed_token)
save_head()
return reply
