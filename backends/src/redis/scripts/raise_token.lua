
-- Raises the token of a hold, so that Redlock nodes can agree on one (see pawl_lock::quorum).
-- The hold gets the requested token if it already has it, or if all of that token is above those
-- assigned so far. Otherwise the hold gets the next token.
--
-- Returns the hold's token, or 0 if there is no such hold.
local hold_id, requested_token = unpack(ARGV, 2)

load_head(call('GET', HEAD))

local hold = find_hold(hold_id)
if hold and token_of(hold) ~= requested_token then
  -- A whole millisecond includes all of its blocks.
  local is_unused = requested_token + 0 > token + 0 and split_block(requested_token) ~= token
  assign_token(hold, is_unused and requested_token or next_token(math.floor(token + 0)))
  write_entry(hold)
end

save_head()
return hold and token_of(hold) or NO_TOKEN
