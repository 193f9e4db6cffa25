
-- ARGV: remember, id, the lifetime of the tombstone. Returns "settled": no late call of this id can take effect any more.
load(call('GET', HEAD))
local own = find(ARGV[2])
if own then drop(own) end
-- Each call removes more expired tombstones than it adds, and none blocks the server for long.
first(TOMBSTONE, nil, 1)
put(parse(now + ARGV[3] .. ' 0 - 0 x 0 ' .. ARGV[2] .. ' 0 -', TOMBSTONE))
if own and own.kind ~= TOMBSTONE then wake() end
save()
return 'settled'
