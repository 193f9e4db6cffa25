
-- ARGV: keep_tokens, the hold's id, its GRANT, and optionally the arguments of acquire() for the
--       next attempt.
-- Returns 1 if the hold existed and 0 otherwise, followed by the reply to the next attempt.
load_head(stored_head)
local existing, next_reply, next_id = find_entry(ARGV[2]), nil, nil
if existing and existing.kind == HOLD and not is_grant(existing, ARGV[3]) then existing = nil end

-- An expired exclusive hold can still be released until the next grant. The release shows that its
-- holder has finished, so no lock delay is needed.
local is_late = expired and expired.mode == 'x' and expired.id == ARGV[2]
  and is_grant(expired, ARGV[3])
local was_owner = is_late or (existing and existing.kind == HOLD)
if is_late then remove_entry(expired) end

-- On a Redlock node, the attempt may have a queue entry instead of a hold.
if existing and existing.kind ~= TOMBSTONE then remove_entry(existing) end

if ARGV[4] then next_reply, next_id = acquire(unpack(ARGV, 4)) end
if was_owner or next_reply then wake_waiters(next_id) end

save_head()
return (was_owner and '1' or '0') .. (next_reply and ' ' .. next_reply or '')
