
-- The scripts with this part are read-only, so find_first() must not remove expired entries.
remove_entry = function() end

-- Returns the line "WAITERS [LOST_FOR]", followed by one line for each holder. LOST_FOR is the time
-- since the last hold expired, if there has been no grant since.
local function read_key_state()
  load_head(call('GET', HEAD))

  local lines = { exclusive and format_holder(exclusive) }
  find_first(HOLD, function(hold) lines[#lines + 1] = format_holder(hold) end)

  local waiter_count = 0
  find_first(QUEUED, function() waiter_count = waiter_count + 1 end)

  table.insert(lines, 1, waiter_count .. (expired and ' ' .. now - expired.expiry or ''))
  return table.concat(lines, '\n')
end
