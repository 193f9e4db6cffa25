
-- Releases an exclusive hold, but keeps the key closed until the hold's minHold has passed.
--
-- ARGV: keep_tokens, the hold's id, its GRANT, the remaining minHold.
-- Returns 1 if the hold existed and 0 otherwise.
load_head(call('GET', HEAD))

local hold = exclusive
if not hold or hold.id ~= ARGV[2] or not is_grant(hold, ARGV[3]) then return '0' end

hold.id, hold.state, hold.expiry = MIN_HOLD_ID, '4', now + ARGV[4]
write_entry(hold)

save_head()
return '1'
