
-- KEYS[3]: the mark, "TOKEN SINCE". ARGV: remember, and to write a mark: the id of its hold, its token, how long to keep it.
-- Returns "TOKEN AGE", or an empty text without a mark.
if ARGV[2] then
  load(call('GET', HEAD))
  if exclusive and exclusive.id == ARGV[2] then call('SET', KEYS[3], ARGV[3] .. ' ' .. now_text, 'PX', ARGV[4]) end
end
local mark = call('GET', KEYS[3])
if not mark then return '' end
local number, since = match(mark, '^(%d+) (%d+)$')
if not number then refuse_format() end
return number .. ' ' .. math.max(now - since, 0)
