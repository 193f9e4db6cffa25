
-- Raises the token of a hold, so that Redlock nodes can agree on one (see pawl_lock::quorum).
-- The hold gets the requested token if it already has it, or if that token is larger than any
-- assigned so far. Otherwise the hold gets the last token plus 1.
--
-- Returns the hold's token, or 0 if there is no such hold.
local hold_id, requested_token = unpack(ARGV, 2)

load_head(call('GET', HEAD))

local hold = find_hold(hold_id)
if hold and token_of(hold) + 0 ~= requested_token + 0 then
  assign_token(hold, math.max(requested_token + 0, token + 1))
  write_entry(hold)
end

save_head()
return hold and token_of(hold) or NO_TOKEN
