-- The start of every script.
--
-- KEYS:    the lock's head and its entries, and last the scope's floors, if the server has them.
-- ARGV[1]: keep_tokens, how long a head is kept after its last use if no floor covers its token.
--          See also pause.lua. Each script begins by naming its other arguments.
-- The scripts for lists have neither KEYS nor keep_tokens.
--
-- Stored formats:
--
-- HEAD     A string, "pawl1 TOKEN MORE [ENTRY]". TOKEN is the millisecond of the last token. MORE
--          is "+" if ENTRIES may exist, and "-" otherwise. ENTRY is the exclusive hold, or else the
--          hold that expired last. The next grant replaces it.
-- ENTRIES  A sorted set of shared holds, queue entries and tombstones. All scores are 0, so the
--          members are sorted by their bytes. Each entry is stored as two members:
--          "<kind><time><id> ENTRY" to iterate over one kind in order, and the same string prefixed
--          with "<id> " to look the entry up by id.
-- FLOORS   A sorted set that never expires. Each of its up to 256 members stands for the heads
--          whose names hash to it, and its score is their highest TOKEN. A new head starts above
--          that score. With a single floor, more than 1,000 new keys a second would push all tokens
--          ahead of the clock, and they would decrease after a loss of data.
-- ENTRY    "EXPIRY SINCE EXTRA CLAIM". EXTRA is the token's millisecond for a shared or a repaired
--          hold, "SEQUENCE,DELAY,b" for a queue entry that can receive a handover, and "-"
--          otherwise. An entry that lacks ",b" only gets a hint.
-- CLAIM    "STATE MODE TTL ID CHANNEL OWNER", as sent by the sidecar. MODE is "x" (exclusive) or
--          "s" (shared). For a new entry, the sidecar may send "ADDITIONS CLAIM". It adds ";host="
--          and the percent-encoded name of its pod or host.
-- GRANT    Not stored: the token by which a call names the grant of its hold, or 0 for any grant.
-- STATE    0 for a hold that is in use, and 1 if its sidecar may keep it without a lease. A hold
--          that only keeps the key closed has 2 during a lock delay, 3 until its former owner's
--          expiry, and 4 for the rest of its minHold.
--
-- A token is a millisecond, or a block of one, as in "1767225600000.07" (see pawl_lock::token). As
-- numbers, both have the right order. A HEAD or an ENTRY stores a block as ";block=" and that text,
-- in an addition that counts only if it names the stored millisecond.
--
-- A hold's ENTRY stores its break note (see pawl_lock::breaks) as the addition ";break=" and the
-- note's text.
--
-- A later version may append ADDITIONS, ";NAME=VALUE" without whitespace, to the first field of a
-- HEAD, an ENTRY or a mark. They stay until the mark is forgotten or the entry's own sidecar
-- replaces it. The fast paths do not match a head whose first field has any.
-- The head's format number also covers ENTRIES. FLOORS has none, because reading it would cost each
-- acquire a command. Another format of it must have another Redis type.
--
-- Times are milliseconds on the server's clock. Lua formats numbers of up to 14 digits exactly, but
-- formatting costs almost as much as a command. So a number that was read as a string is written
-- back as that string. `text + 0` converts a string to a number, and `number .. ''` does the
-- opposite.
local call, match = redis.call, string.match
local HEAD, ENTRIES, keep_tokens = KEYS[1], KEYS[2], ARGV[1]

local NO_TOKEN, ANY_GRANT = '0', '0'
local MAX_TOKEN = 8796093022207 -- 2^43 - 1
-- How far a caller's clock may differ from the server's.
local CLOCK_TOLERANCE = 60000

-- The scope's floors. This is false in a Cluster and on a Redlock node. The name of a head ends
-- with a brace, so it cannot be mistaken for them.
local FLOORS = string.sub(KEYS[#KEYS] or '', -2) == ':f' and KEYS[#KEYS]

-- How long a head whose token a floor covers outlasts its holds and entries. This is longer than
-- any lock delay.
local KEEP_UNUSED = '900000'

-- Returns the member of FLOORS that covers a head.
local function floor_member(head)
  return string.sub(redis.sha1hex(head), 1, 2)
end

-- Returns the ADDITIONS and the CLAIM that a sidecar has sent for a new entry.
local function split_claim(text)
  local additions, claim = match(text, '^(;%S+) (.*)')
  return additions or '', claim or text
end
