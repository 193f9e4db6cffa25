
-- Releases a hold. If the arguments of acquire() follow, also tries that attempt.
--
-- Returns 1 if the hold existed and 0 otherwise, followed by the reply to the next attempt.
local hold_id, grant_token, next_claim, next_options, next_proposed_token = unpack(ARGV, 2)

load_head(stored_head)

local existing = find_entry(hold_id)
if existing and existing.kind == HOLD and not is_grant(existing, grant_token) then
  existing = nil
end

-- An expired exclusive hold can still be released until the next grant. The release shows that its
-- holder has finished, so no lock delay is needed.
local is_late = expired and expired.mode == MODE_EXCLUSIVE and expired.id == hold_id
  and is_grant(expired, grant_token)
local was_owner = is_late or (existing and existing.kind == HOLD)
if is_late then remove_entry(expired) end

-- On a Redlock node, the attempt may have a queue entry instead of a hold.
if existing and existing.kind ~= TOMBSTONE then remove_entry(existing) end

local next_reply, next_id
if next_claim then next_reply, next_id = acquire(next_claim, next_options, next_proposed_token) end
if was_owner or next_reply then wake_waiters(next_id) end

save_head()
return (was_owner and '1' or '0') .. (next_reply and ' ' .. next_reply or '')
