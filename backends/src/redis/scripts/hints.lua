
-- The kinds of hints (see backends/src/hint.rs).
local HINT_TRY, HINT_GRANTED, HINT_WANTED, HINT_BREAK = 'T', 'G', 'W', 'B'

-- Publishes a hint to the entry's sidecar, or an empty message if `hint` is nil. Returns whether it
-- had a receiver. An ACL may forbid PUBLISH, which must not fail the call.
local function publish(entry, hint)
  local receivers = redis.pcall(
    'PUBLISH', 'pawl:ch:' .. entry.channel, hint and hint .. ' ' .. match(HEAD, '|(.*)}$') or ''
  )
  return type(receivers) == 'number' and receivers > 0
end
