
-- Lists a key's holders and counts its waiters. It has no arguments of its own.
--
-- Returns the line "WAITERS [LOST_FOR]", followed by one line for each holder. LOST_FOR is the time
-- since the last hold expired, if there has been no grant since. While nothing may be granted, the
-- line "recovering" comes first.

-- This script is read-only, so find_first() must not remove expired entries.
remove_entry = function() end
load_head(call('GET', HEAD))

local lines = { exclusive and format_holder(exclusive) }
find_first(HOLD, function(hold) lines[#lines + 1] = format_holder(hold) end)

local waiter_count = 0
find_first(QUEUED, function() waiter_count = waiter_count + 1 end)

table.insert(lines, 1, waiter_count .. (expired and ' ' .. now - expired.expiry or ''))
if is_paused then table.insert(lines, 1, 'recovering') end
return table.concat(lines, '\n')
