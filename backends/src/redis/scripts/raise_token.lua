
-- Raises the token of a hold, so that Redlock nodes can agree on one (see pawl_lock::quorum).
-- The hold gets the requested token if it already has it, or if that token is larger than any
-- assigned so far. Otherwise the hold gets the last token plus 1.
--
-- ARGV: keep_tokens, the hold's id, the requested token.
-- Returns the hold's token, or 0 if there is no such hold.
load_head(call('GET', HEAD))

local hold, requested = find_hold(ARGV[2]), ARGV[3] + 0
if hold and token_of(hold) + 0 ~= requested then
  assign_token(hold, math.max(requested, token + 1))
  write_entry(hold)
end

save_head()
return hold and token_of(hold) or '0'
