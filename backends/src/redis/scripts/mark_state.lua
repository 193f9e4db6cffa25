
-- Takes the place of key_state.lua in a list of marks.
--
-- Returns the lines "TOKEN SINCE AGE DIGEST", OWNER and OCCURRENCE, where DIGEST is that of the
-- newest occurrence that has not expired. Returns an empty string if there is none.
local function read_key_state()
  MARK = HEAD .. ':d'
  local mark = load_mark()

  for digest, expiry in occurrences(mark) do
    if expiry + 0 > now then
      return mark.token .. ' ' .. mark.since .. ' ' .. math.max(now - mark.since, 0)
        .. ' ' .. digest .. '\n' .. mark.owner .. '\n' .. mark.occurrence
    end
  end
  return ''
end
