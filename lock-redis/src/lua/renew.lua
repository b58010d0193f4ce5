-- Extends leases, each independently; never shortens or creates one.
--
-- KEYS  the claims
-- ARGV  for each claim: owner, hold, TTL in ms
--
-- Replies with a list, in the order of the keys:
--   1           extended
--   {reason}    extended; there is a release request
--   0           the lock is free, or the owner does not have this hold
--   2           another owner has the lock
--   a text      the error for this one
local answers = {}
for i, key in ipairs(KEYS) do
	local owner, hold, ttl = ARGV[3 * i - 2], ARGV[3 * i - 1], tonumber(ARGV[3 * i])
	local value = redis.pcall('GET', key)
	if not value then
		answers[i] = 0
	elseif type(value) == 'table' then
		answers[i] = value.err
	else
		local holder, holds, rest = string.match(value, '^[-+](%x+)\n([%x,]+)\n%d+\n%d+\n()')
		if holder and holder ~= owner then
			answers[i] = 2
		elseif holder and string.find(',' .. holds .. ',', ',' .. hold .. ',', 1, true) then
			-- Always a write, so that WAIT has something to wait for.
			redis.call('PEXPIRE', key, math.max(redis.call('PTTL', key), ttl))
			local reason = string.match(value, '^%d+\n[^\n]*\n[^\n]*\n(.+)', rest)
			answers[i] = reason and { reason } or 1
		elseif holder then
			answers[i] = 0
		else
			answers[i] = 'DISTLOCK the key holds a value that is not a lock'
		end
	end
end
return answers
