
-- Reads the mark, and checks whether it lists an occurrence, if the digest of one is given.
--
-- Returns the lines "IS_DONE COUNT TOKEN SINCE AGE FIRST_EXPIRY_IN", OWNER and OCCURRENCE, or an
-- empty string if the key has no mark or all of its occurrences have expired.
local wanted_digest = ARGV[2]

local mark = load_mark()

local count, is_done, first_expiry = 0, false, math.huge
for digest, expiry in occurrences(mark) do
  expiry = expiry + 0
  if expiry > now then
    count, is_done = count + 1, is_done or digest == wanted_digest
    first_expiry = math.min(first_expiry, expiry)
  end
end
if count == 0 then return '' end

return (is_done and '1 ' or '0 ') .. count .. ' ' .. mark.token .. ' ' .. mark.since .. ' '
  .. math.max(now - mark.since, 0) .. ' ' .. first_expiry - now
  .. '\n' .. mark.owner .. '\n' .. mark.occurrence
