
-- The fast path of an acquire: the attempt is exclusive, and the lock stores at most a token.
--
-- This runs before the helper functions are defined, because defining them costs more than two
-- commands. It must write the same head as grant() and save_head() would.
local stored_head = call('GET', HEAD)
do
  local last_token, ttl =
    not stored_head and '0' or match(stored_head, '^pawl1 (%d+) %-$'), match(ARGV[2], '^. x (%d+)')
  local token_text, token = ARGV[4] or now_text, ARGV[4] and ARGV[4] + 0 or now

  if last_token and ttl
    and last_token + 0 < token and token <= MAX_TOKEN
    and token <= now + CLOCK_TOLERANCE and token >= now - CLOCK_TOLERANCE
    -- The floor changes only if the token is above it.
    and (not FLOORS or call('ZADD', FLOORS, 'GT', 'CH', token_text, floor_member(HEAD)) == 1)
  then
    call(
      'SET', HEAD,
      'pawl1 ' .. token_text .. ' - ' .. now + ttl .. ' ' .. now_text .. ' - ' .. ARGV[2],
      'PX', FLOORS and ttl + KEEP_UNUSED .. '' or keep_tokens
    )
    return 'granted ' .. token_text .. ' ' .. last_token
  end
end
