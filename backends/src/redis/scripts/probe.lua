
-- Runs every command that the other scripts use, on the keys of a lock that cannot exist. This way
-- a command that the ACL forbids is detected at startup instead of during an acquire.
--
-- Returns "CLOCK 1", or "CLOCK 0" if hints cannot be published.
local channel = ARGV[2]

call('SET', HEAD, 'probe', 'PX', keep_tokens)
call('GET', HEAD)
call('DEL', HEAD)

call('ZADD', ENTRIES, 0, 'probe')
call('PEXPIREAT', ENTRIES, now + 60000)
call('PEXPIRETIME', ENTRIES)
call('ZSCORE', ENTRIES, 'probe')
call('ZCARD', ENTRIES)
call('ZLEXCOUNT', ENTRIES, '-', '+')
call('ZRANGE', ENTRIES, 0, -1)
call('ZREM', ENTRIES, 'probe')

local can_publish = type(redis.pcall('PUBLISH', 'pawl:ch:' .. channel, '')) == 'number'
return now .. (can_publish and ' 1' or ' 0')
