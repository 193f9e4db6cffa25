-- The scope's floors (see prelude.lua). This is false in a Cluster and on a Redlock node. The name
-- of a head ends with a brace, so it cannot be mistaken for them.
local FLOORS = string.sub(KEYS[#KEYS], -2) == ':f' and KEYS[#KEYS]

-- How long a head whose token a floor covers outlasts its holds and entries. This is longer than
-- any lock delay.
local KEEP_UNUSED = '900000'

-- Returns the member of FLOORS that covers a head.
local function floor_member(head)
  return string.sub(redis.sha1hex(head), 1, 2)
end

