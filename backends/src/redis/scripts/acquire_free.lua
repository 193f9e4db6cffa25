
-- The fast path of an acquire: the attempt is exclusive, and the lock stores at most a token.
--
-- This runs before the helper functions are defined, because defining them costs more than two
-- commands. It must write the same head as grant() and save_head() would.
local stored_head = call('GET', HEAD)
do
  local additions, claim = split_claim(ARGV[2])
  local proposed_token = ARGV[4]

  -- Each of these is nil unless the fast path applies.
  local last_token = not stored_head and NO_TOKEN or match(stored_head, '^pawl1 (%d+) %-$')
  local ttl = match(claim, '^. x (%d+)')

  local token_text = proposed_token or now_text
  local token = proposed_token and proposed_token + 0 or now

  if last_token and ttl and not is_paused
    and last_token + 0 < token and token <= MAX_TOKEN
    and token <= now + CLOCK_TOLERANCE and token >= now - CLOCK_TOLERANCE
    -- The floor changes only if the token is above it.
    and (not FLOORS or call('ZADD', FLOORS, 'GT', 'CH', token_text, floor_member(HEAD)) == 1)
  then
    -- "pawl1 TOKEN MORE EXPIRY SINCE EXTRA CLAIM"
    local head = 'pawl1 ' .. token_text .. ' - ' .. now + ttl .. additions .. ' ' .. now_text
      .. ' - ' .. claim
    call('SET', HEAD, head, 'PX', FLOORS and ttl + KEEP_UNUSED .. '' or keep_tokens)
    return 'granted ' .. token_text .. ' ' .. last_token
  end
end
