
-- The part that keeps a script from granting while the server may have forgotten a lock.
--
-- A caller that wants this appends " EPOCH RECORD" to keep_tokens: the epoch that it last found on
-- this connection, and the name of the recovery record (see check_recovery.lua). Before its first
-- check, it appends " 0 ". Nothing is granted unless the record has that epoch and no pause. Only a
-- check starts or ends a pause, so the caller runs one when it is refused.
--
-- In a Cluster, the record is on this node, but in another hash slot than the lock. It is read with
-- pcall(), because that slot may have moved.
local is_paused = false
do
  local keep, epoch, record_name = match(keep_tokens, '^(%d+) (%d+) (.*)')
  if keep then
    local record = epoch ~= '0' and redis.pcall('GET', record_name)
    keep_tokens = keep
    is_paused = type(record) ~= 'string' or match(record, '^pawl1%f[; ]%S* (%d+) 0 ') ~= epoch
  end
end
