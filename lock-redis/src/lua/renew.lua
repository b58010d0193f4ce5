-- Extends exclusive leases, each independently. Never shortens or creates one.
--
-- KEYS  the claims
-- ARGV  for each claim: owner, hold, TTL in ms
--
-- Replies with a list, in the order of the keys:
--   1           extended
--   {reason}    extended, and there is a release request
--   0           the lock is free, or the owner does not have this hold
--   2           another owner has the lock
--   a string    the error for this lock

--include lib/record.lua
local function renew(key, owner, hold, ttl)
	local value = redis.pcall('GET', key)
	if type(value) == 'table' then
		return value.err
	end
	local claim, foreign = read_claim(value)
	if foreign then
		return FOREIGN
	elseif claim and claim.owner ~= owner then
		return 2
	elseif not claim or not has_hold(claim, hold) then
		return 0
	end
	-- Always a write, so that WAIT has something to wait for.
	redis.call('PEXPIRE', key, math.max(redis.call('PTTL', key), ttl))
	return claim.reason and { claim.reason } or 1
end

local answers = {}
for i, key in ipairs(KEYS) do
	answers[i] = renew(key, ARGV[3 * i - 2], ARGV[3 * i - 1], tonumber(ARGV[3 * i]))
end
return answers
