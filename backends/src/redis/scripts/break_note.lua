
-- Returns the revision of a hold's break note, or 0 if it has none. A request has an odd one.
local function break_revision(hold)
  return hold.additions ~= '' and tonumber(match(hold.additions, ';break=(%d+)')) or 0
end

