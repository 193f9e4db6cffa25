
-- Reads the states of the locks whose heads ARGV names. They are not among KEYS, because a Cluster
-- requires those to share a hash slot.
--
-- Returns an array with the state of each lock (see key_state.lua or mark_state.lua), or
-- "unreadable" if its value has an unknown format.
local states = {}
for i, name in ipairs(ARGV) do
  HEAD, ENTRIES = name, name .. ':e'
  local ok, result = pcall(read_key_state)
  if not ok then
    local message = result.err or result
    local code = match(message, '^%u+')
    if code ~= 'PAWLFORMAT' and code ~= 'WRONGTYPE' then return redis.error_reply(message) end
  end
  states[i] = ok and result or 'unreadable'
end
return states
