
-- ARGV: keep_tokens, and optionally the digest of an occurrence.
-- Returns the lines "IS_DONE COUNT TOKEN SINCE AGE", OWNER and OCCURRENCE, or an empty string if
-- the key has no mark or all of its occurrences have expired.
local mark = load_mark()

local count, is_done = 0, false
for digest, expiry in occurrences(mark) do
  if expiry + 0 > now then count, is_done = count + 1, is_done or digest == ARGV[2] end
end
if count == 0 then return '' end

return (is_done and '1 ' or '0 ') .. count .. ' ' .. mark.token .. ' ' .. mark.since .. ' '
  .. math.max(now - mark.since, 0) .. '\n' .. mark.owner .. '\n' .. mark.occurrence
