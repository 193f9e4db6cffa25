
-- The fast path of a release (compare acquire_free.lua): the hold is exclusive, and there are no
-- waiters and no next attempt. This needs no clock, so it runs before clock.lua.
local stored_head = redis.call('GET', KEYS[1])
if stored_head and not ARGV[4] then
  local free_head, token, since, id =
    string.match(stored_head, '^(pawl1 (%d+) %-) %d+ (%d+) %- . x %d+ (%x+)')
  if id == ARGV[2] and (token == ARGV[3] or ARGV[3] == '0') then
    if not FLOORS then
      redis.call('SET', KEYS[1], free_head, 'KEEPTTL')
      return '1'
    elseif token == since then
      -- The token was not ahead of the clock, so its grant has raised the floor.
      redis.call('SET', KEYS[1], free_head, 'PX', KEEP_UNUSED)
      return '1'
    end
  end
end
