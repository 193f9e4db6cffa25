
-- Returns a line with the number of waiters, and one for each holder. Expired entries stay, because reading changes nothing.
drop = function() end
load(call('GET', HEAD))
local lines = { 0, exclusive and show(exclusive) }
first(HOLD, function(hold) lines[#lines + 1] = show(hold) end)
first(PLACE, function() lines[1] = lines[1] + 1 end)
return table.concat(lines, '\n')
