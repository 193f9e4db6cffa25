
-- Replaces the break note of a hold, unless that has the same revision or a later one. A request is
-- announced to the hold's sidecar.
--
-- Returns an empty string.
local hold_id, note = unpack(ARGV, 2)

load_head(call('GET', HEAD))

local hold = find_hold(hold_id)
local revision = match(note, '^%d+') + 0
if hold and break_revision(hold) < revision then
  hold.additions = string.gsub(hold.additions, ';break=[^;]*', '') .. ';break=' .. note
  write_entry(hold)
  if revision % 2 == 1 then publish(hold, HINT_BREAK) end
end

save_head()
return ''
