
-- ARGV: remember, id, the wanted number. Assigns it to the hold if it is larger than all assigned numbers, or the hold's own;
-- otherwise assigns the next one (pawl_lock::quorum::raise). Returns the hold's number, or 0 without a hold.
load(call('GET', HEAD))
local hold, number = find_hold(ARGV[2]), ARGV[3] + 0
if hold and token_of(hold) + 0 ~= number then
  assign(hold, math.max(number, token + 1))
  put(hold)
end
save()
return hold and token_of(hold) or '0'
