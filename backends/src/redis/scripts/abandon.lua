
-- Removes an attempt's hold or queue entry, and leaves a tombstone.
--
-- ARGV: keep_tokens, the attempt's id, the lifetime of the tombstone.
-- Returns "settled": a delayed call with this id can no longer take effect.
load_head(call('GET', HEAD))

local existing = find_entry(ARGV[2])
if existing then remove_entry(existing) end

-- Clean up one page of expired tombstones. That is more than this call adds, but too few to block
-- the server for long.
find_first(TOMBSTONE, nil, 1)
write_entry(parse_entry(now + ARGV[3] .. ' 0 - 0 x 0 ' .. ARGV[2] .. ' 0 -', TOMBSTONE))

if existing and existing.kind ~= TOMBSTONE then wake_waiters() end
save_head()
return 'settled'
