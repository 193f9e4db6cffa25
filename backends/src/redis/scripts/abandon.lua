
-- Removes an attempt's hold or queue entry, and leaves a tombstone.
--
-- Returns "settled": a delayed call with this id can no longer take effect.
local attempt_id, tombstone_lifetime = unpack(ARGV, 2)

load_head(call('GET', HEAD))

local existing = find_entry(attempt_id)
if existing then remove_entry(existing) end

-- Clean up one page of expired tombstones. That is more than this call adds, but too few to block
-- the server for long.
find_first(TOMBSTONE, nil, 1)

write_entry({
  kind = TOMBSTONE, id = attempt_id, expiry = now + tombstone_lifetime,
  -- The format requires the other fields, but they mean nothing in a tombstone.
  additions = '', since = '0', extra = NO_EXTRA, state = STATE_IN_USE, mode = MODE_EXCLUSIVE,
  ttl = '0', channel = '0', owner = '-',
})

if existing and existing.kind ~= TOMBSTONE then wake_waiters() end
save_head()
return 'settled'
