
-- The part that the scripts for marks share. It follows the rules of pawl_lock::mark.
--
-- KEYS[3]: the mark, a string of four lines.
--
--   pawl1 TOKEN SINCE      The token and the time of the last change.
--   OWNER                  The owner of the newest run.
--   OCCURRENCE             The name of the newest run.
--   DIGEST EXPIRY ...      The occurrences that succeeded, newest first.
--
-- Names contain no control characters. In a mark that was forgotten, the last three lines are
-- empty. Forgetting one of several occurrences leaves TOKEN and SINCE alone, and stores its own in
-- the addition ";forgot=TOKEN,SINCE". That counts only if it is the later of the two changes.
local MARK = KEYS[3]

-- Returns the fields of the mark, or nil if the key has none.
local function load_mark()
  local stored = call('GET', MARK)
  if not stored then return nil end

  local additions, mark_token, since, owner, occurrence, list =
    match(stored, '^pawl1%f[; ](%S*) (%d+) (%d+)\n([^\n]*)\n([^\n]*)\n([%x ]*)$')
  if not mark_token or string.gsub(list, '%x+ %d+ ?', '') ~= '' then raise_format_error() end

  local changed_by, changed_at = match(additions, ';forgot=(%d+),(%d+)')
  if not changed_by or changed_at + 0 < since + 0 then
    changed_by, changed_at = mark_token, since
  end

  return {
    additions = string.gsub(additions, ';forgot=[^;]*', ''), token = mark_token, since = since,
    owner = owner, occurrence = occurrence, list = list, changed_by = changed_by,
    changed_at = changed_at,
  }
end

-- Iterates over the digest and the expiry of each occurrence.
local function occurrences(mark)
  return string.gmatch(mark and mark.list or '', '(%x+) (%d+)')
end
