
-- Releases an exclusive hold, but keeps the key closed until the hold's minHold has passed.
--
-- ARGV: keep_tokens, the hold's id, the remaining minHold.
-- Returns 1 if the hold existed and 0 otherwise.
load_head(call('GET', HEAD))

local hold = exclusive
if not hold or hold.id ~= ARGV[2] then return '0' end

hold.id, hold.state, hold.expiry = MIN_HOLD_ID, '4', now + ARGV[3]
write_entry(hold)

save_head()
return '1'
