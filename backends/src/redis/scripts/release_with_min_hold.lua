
-- Releases an exclusive hold, but keeps the key closed until the hold's minHold has passed.
--
-- Returns 1 if the hold existed and 0 otherwise.
local hold_id, grant_token, remaining_min_hold = unpack(ARGV, 2)

load_head(call('GET', HEAD))

local hold = exclusive
if not hold or hold.id ~= hold_id or not is_grant(hold, grant_token) then return '0' end

hold.id = MIN_HOLD_ID
hold.state = STATE_MIN_HOLD
hold.expiry = now + remaining_min_hold
write_entry(hold)

save_head()
return '1'
