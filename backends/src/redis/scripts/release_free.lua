
-- The fast path of a release (compare acquire_free.lua): the hold is exclusive, and there are no
-- waiters and no next attempt. This needs no clock, so it runs before clock.lua.
local stored_head = call('GET', HEAD)
do
  local hold_id, grant_token, next_claim = unpack(ARGV, 2)

  if stored_head and not next_claim then
    -- "pawl1 TOKEN MORE EXPIRY SINCE EXTRA STATE MODE TTL ID"
    local free_head, token, since, id =
      match(stored_head, '^(pawl1 (%d+) %-) %d+%S* (%d+) %- . x %d+ (%x+)')

    if id == hold_id and (grant_token == token or grant_token == ANY_GRANT) then
      if not FLOORS then
        call('SET', HEAD, free_head, 'KEEPTTL')
        return '1'
      elseif token == since then
        -- The token was not ahead of the clock, so its grant has raised the floor.
        call('SET', HEAD, free_head, 'PX', KEEP_UNUSED)
        return '1'
      end
    end
  end
end
