#!lua
-- KEYS: the fence. ARGV: how long to keep it, token. Returns the highest token if it is larger than this one, else 0.
-- Tokens are below 2^53, so a Lua number represents them exactly. They are stored as the caller wrote them.
local key, keep, token = KEYS[1], ARGV[1], ARGV[2]
local highest = redis.call('GET', key) or '0'
if not string.match(highest, '^%d+$') then return redis.error_reply('PAWLFORMAT the key has an unknown format') end
local is_stale = tonumber(highest) > tonumber(token)
redis.call('SET', key, is_stale and highest or token, 'PX', keep)
return is_stale and highest or '0'
