
-- Undoes a Redlock node's grant that did not reach a majority. It leaves no tombstone, because the
-- attempt may be retried. It sends no hint, because the callers that split the vote would then all
-- retry at the same time.
--
-- ARGV: keep_tokens, the hold's id.
-- Returns 1 if the hold existed and 0 otherwise.
load_head(call('GET', HEAD))

local hold = find_hold(ARGV[2])
if hold then remove_entry(hold) end

save_head()
return hold and '1' or '0'
