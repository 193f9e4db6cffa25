
-- TIME returns seconds, and microseconds without leading zeros.
local clock = call('TIME')
local now_text = clock[1] .. string.sub('00000' .. clock[2], -6, -4)
local now = now_text + 0
