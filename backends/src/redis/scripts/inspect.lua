
-- Returns the line "WAITERS [LOST_FOR]", followed by one line for each holder. LOST_FOR is the time
-- since the last hold expired, if there has been no grant since.

-- This script is read-only, so find_first() must not remove expired entries.
remove_entry = function() end
load_head(call('GET', HEAD))

local lines = { 0, exclusive and format_holder(exclusive) }
find_first(HOLD, function(hold) lines[#lines + 1] = format_holder(hold) end)
find_first(QUEUED, function() lines[1] = lines[1] + 1 end)
if expired then lines[1] = lines[1] .. ' ' .. now - expired.expiry end
return table.concat(lines, '\n')
