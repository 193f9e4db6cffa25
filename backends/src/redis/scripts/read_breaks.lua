
-- Lists a key's holds with their break notes. It has no arguments of its own.
--
-- Returns the line "ID MODE TOKEN EXPIRES_IN [NOTE]" for each hold.

-- This script writes nothing, so find_first() must not remove expired entries.
remove_entry = function() end
load_head(call('GET', HEAD))

local lines = {}
local function add_line(hold)
  local note = match(hold.additions, ';break=([^;]*)')
  lines[#lines + 1] =
    table.concat({ hold.id, hold.mode, token_of(hold), hold.expiry - now, note }, ' ')
end

if exclusive then add_line(exclusive) end
find_first(HOLD, add_line)
return table.concat(lines, '\n')
