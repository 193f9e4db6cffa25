
-- Reads the mark, and checks whether it lists an occurrence, if the digest of one is given.
--
-- Returns the lines "IS_DONE COUNT TOKEN SINCE AGE", OWNER and OCCURRENCE, or an empty string if
-- the key has no mark or all of its occurrences have expired.
local wanted_digest = ARGV[2]

local mark = load_mark()

local count, is_done = 0, false
for digest, expiry in occurrences(mark) do
  if expiry + 0 > now then count, is_done = count + 1, is_done or digest == wanted_digest end
end
if count == 0 then return '' end

return (is_done and '1 ' or '0 ') .. count .. ' ' .. mark.token .. ' ' .. mark.since .. ' '
  .. math.max(now - mark.since, 0) .. '\n' .. mark.owner .. '\n' .. mark.occurrence
