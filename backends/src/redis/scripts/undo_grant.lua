
-- Undoes a Redlock node's grant that did not reach a majority. It leaves no tombstone, because the
-- attempt may be retried. It sends no hint, because the callers that split the vote would then all
-- retry at the same time.
--
-- Returns 1 if the hold existed and 0 otherwise.
local hold_id = ARGV[2]

load_head(call('GET', HEAD))

local hold = find_hold(hold_id)
if hold then remove_entry(hold) end

save_head()
return hold and '1' or '0'
