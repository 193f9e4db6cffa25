-- What clock.lua needs in a script that has no lock, and so no prelude.lua.
local call = redis.call
