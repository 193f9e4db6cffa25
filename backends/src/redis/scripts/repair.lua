
-- Copies a hold that a majority has confirmed to a Redlock node. Waiters and a lock delay do not
-- prevent that, because it grants nothing new.
--
-- Returns the token if the node now has the hold, and 0 otherwise.
local claim, hold_token, held_for, expires_in = unpack(ARGV, 2)

load_head(call('GET', HEAD))

local copy = parse_claim(claim)
copy.kind = HOLD
copy.expiry = now + expires_in
copy.since = math.max(now - held_for, 0)
copy.extra = hold_token

-- A hold that the node already has stays as it is, because a renewal may have overtaken this call.
local existing = find_entry(copy.id)
local has_hold = existing and existing.kind == HOLD
local other = exclusive or find_first(HOLD)

if (not existing or existing.kind == QUEUED) and not (other and conflicts(other, copy)) then
  if existing then remove_entry(existing) end
  -- The node's later tokens must be above all of the hold's. A whole millisecond ends after its
  -- blocks.
  local is_covered = split_block(hold_token) == token
    or (token + 0 > hold_token + 0 and split_block(token) ~= hold_token)
  if not is_covered then token = hold_token end
  write_entry(copy)
  has_hold = true
end

save_head()
return has_hold and hold_token or NO_TOKEN
