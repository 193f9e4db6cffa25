
-- Reads the mark of a `once` run. If a new mark is given and its hold is the current exclusive
-- hold, that mark is written first.
--
-- KEYS[3]: the mark, stored as "TOKEN SINCE".
-- ARGV: keep_tokens and, for a new mark, the id of its hold, its token and how long to keep it.
-- Returns "TOKEN AGE", or an empty string if there is no mark.
if ARGV[2] then
  load_head(call('GET', HEAD))
  if exclusive and exclusive.id == ARGV[2] then
    call('SET', KEYS[3], ARGV[3] .. ' ' .. now_text, 'PX', ARGV[4])
  end
end

local mark = call('GET', KEYS[3])
if not mark then return '' end

local mark_token, since = match(mark, '^(%d+) (%d+)$')
if not mark_token then raise_format_error() end
return mark_token .. ' ' .. math.max(now - since, 0)
