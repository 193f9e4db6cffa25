#!lua
-- Compares a token with the highest one presented so far, and stores the higher of the two.
--
-- KEYS: the fence.
-- ARGV: how long to keep the fence, the token.
-- Returns the highest token if it is larger than the presented one, and 0 otherwise.
--
-- Tokens are below 2^53, so Lua numbers represent them exactly. They are stored as the strings that
-- the caller sent.
local key, fence_ttl, token = KEYS[1], ARGV[1], ARGV[2]

local highest = redis.call('GET', key) or '0'
if not string.match(highest, '^%d+$') then
  return redis.error_reply('PAWLFORMAT the key has an unknown format')
end

local is_stale = tonumber(highest) > tonumber(token)
redis.call('SET', key, is_stale and highest or token, 'PX', fence_ttl)
return is_stale and highest or '0'
