
-- ARGV: remember, id, and optionally the arguments of acquire() for the next attempt.
-- Returns 1 if the hold existed and 0 otherwise, and then the answer to the next attempt.
load(found)
local own, answer, asking = find(ARGV[2]), nil, nil
-- An exclusive hold can be released after its expiry, until the next grant: its holder has finished, so no lock delay is needed.
local is_late = lost and lost.mode == 'x' and lost.id == ARGV[2]
local was_owner = is_late or (own and own.kind == HOLD)
if is_late then drop(lost) end
-- At a node of a quorum the attempt may only have waited.
if own and own.kind ~= TOMBSTONE then drop(own) end
if ARGV[3] then answer, asking = acquire(unpack(ARGV, 3)) end
if was_owner or answer then wake(asking) end
save()
return (was_owner and '1' or '0') .. (answer and ' ' .. answer or '')
