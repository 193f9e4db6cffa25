
-- The common case: an exclusive attempt finds nothing but a token. It runs before the functions are defined, because that costs
-- more than two commands. It writes the same as grant() and save().
local found = call('GET', HEAD)
do
  local last, ttl = not found and '0' or match(found, '^pawl1 (%d+) %-$'), match(ARGV[2], '^. x (%d+)')
  local token, number = ARGV[4] or now_text, ARGV[4] and ARGV[4] + 0 or now
  if last and ttl and last + 0 < number and number <= MAX_TOKEN and number <= now + TOLERANCE and number >= now - TOLERANCE then
    call('SET', HEAD, 'pawl1 ' .. token .. ' - ' .. now + ttl .. ' ' .. now_text .. ' - ' .. ARGV[2], 'PX', remember)
    return 'granted ' .. token .. ' ' .. last
  end
end
