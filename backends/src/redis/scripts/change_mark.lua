
-- Adds an occurrence to the mark, forgets one, or forgets the mark, if the given hold is the
-- exclusive hold.
--
-- `max_delay` is how long a call can be in flight. A call that forgets the mark has only the first
-- four arguments, and one that forgets an occurrence has five.
--
-- Returns "applied", or "ended" if the change was refused.
local hold_id, grant_token, lease_token, max_delay = unpack(ARGV, 2, 5)
local changed_digest, keep, max_occurrences, owner, occurrence = unpack(ARGV, 6)

load_head(call('GET', HEAD))
local mark = load_mark()

-- The hold alone does not prove that the change is current. On a Redlock node, its acquire may have
-- been delayed until later holders have come and gone. So a change is also refused after one with a
-- larger token, for as long as a call can be in flight. Without that limit, a token from a wrong
-- clock could block the mark for its whole life.
local is_overtaken =
  mark and mark.changed_by + 0 > lease_token + 0 and math.abs(now - mark.changed_at) < max_delay + 0

-- GRANT is the lease's millisecond. The hold has either all of it, or the lease's block.
local lease_block = string.format('%s.%02d', grant_token, math.floor(lease_token % 1024 / 32))
local is_holder = exclusive and exclusive.id == hold_id
  and (is_grant(exclusive, grant_token) or is_grant(exclusive, lease_block))
if is_overtaken or not is_holder then
  -- An earlier copy of the request may have been applied while the hold was valid.
  return mark and mark.changed_by == lease_token and 'applied' or 'ended'
end

-- The token must outlive the calls in flight, even if the mark is forgotten or expires sooner.
local list, lifetime = {}, max_delay + 0
if keep then list[1], lifetime = changed_digest .. ' ' .. now + keep, math.max(lifetime, keep) end
for digest, expiry in occurrences(changed_digest and mark) do
  if digest ~= changed_digest and not (keep and #list >= max_occurrences + 0) then
    list[#list + 1], lifetime = digest .. ' ' .. expiry, math.max(lifetime, expiry - now)
  end
end

local additions = changed_digest and mark and mark.additions or ''
local run_token, since = lease_token, now_text
if #list > 0 and not keep then
  -- The mark still describes its newest run.
  additions = additions .. ';forgot=' .. lease_token .. ',' .. now_text
  run_token, since, owner, occurrence = mark.token, mark.since, mark.owner, mark.occurrence
end

local lines = {
  FORMAT .. additions .. ' ' .. run_token .. ' ' .. since, owner or '', occurrence or '',
  table.concat(list, ' '),
}
-- Some servers would format a large, round number with an exponent, so pass it as a string.
call('SET', MARK, table.concat(lines, '\n'), 'PX', lifetime .. '')
return 'applied'
