-- The start of every script of a lock, but for the short cut of a release.
-- KEYS: its head and its entries. ARGV[1]: how long the head is kept after its last use.
--
-- HEAD     a string, "pawl1 TOKEN MORE [ENTRY]". TOKEN is the last token.
--          MORE is + if ENTRIES may exist, and - otherwise. ENTRY is the exclusive hold, or else the hold that expired
--          last; the next grant replaces it.
-- ENTRIES  a sorted set of shared holds, places in the queue and tombstones. All scores are 0, so members are in the order of their
--          bytes. An entry is two members: "<kind><time><id> ENTRY" to read a kind in order, and the same after "<id> " to find it.
-- ENTRY    "TILL SINCE NOTE CLAIM". NOTE is the token of a shared hold, "REQUEST,DELAY" for a place that a release may grant, or -.
-- CLAIM    "IDLE MODE TTL ID CHANNEL OWNER", as the sidecar sends it. IDLE is 1 if it may keep the hold without a lease.
--
-- Times are milliseconds of the server's clock. Lua writes numbers of up to 14 digits exactly, but that costs almost as much as a
-- command, so numbers that were read as text are written as that text.
local call, match = redis.call, string.match
local HEAD, ENTRIES, remember = KEYS[1], KEYS[2], ARGV[1]
local MAX_TOKEN = 8796093022207 -- 2^43 - 1
-- How far a caller's clock may differ from this one (pawl_lock::quorum::CLOCK_TOLERANCE).
local TOLERANCE = 60000
local clock = call('TIME')
-- TIME returns seconds, and microseconds without leading zeros.
local now_text = clock[1] .. string.sub('00000' .. clock[2], -6, -4)
local now = now_text + 0
