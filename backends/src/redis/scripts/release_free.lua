-- The common case, as in acquire_free.lua: an exclusive hold without waiters ends, without a next attempt. It needs no clock.
local found = redis.call('GET', KEYS[1])
if found and not ARGV[3] then
  local free, id = string.match(found, '^(pawl1 %d+ %-) %d+ %d+ %- . x %d+ (%x+)')
  if id == ARGV[2] then
    redis.call('SET', KEYS[1], free, 'KEEPTTL')
    return '1'
  end
end

