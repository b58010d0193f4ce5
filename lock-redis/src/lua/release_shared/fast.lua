-- Releases one hold of a member, or all of them. Follows lib/record.lua.
--
-- KEYS  as in lib/group.lua
-- ARGV  1 owner  2 hold; "" for all  3 for all: when the member joined, in µs
--
-- Replies
--   0, 1, …     released; the remaining hold count
--   -2          the owner has no such hold
--   DISTLOCK …  the claim key has a foreign value
--
-- This part handles a member's only hold in a lock without waiters or a release request.
local owner, hold = ARGV[1], ARGV[2]
do
	local claim = read_claim(redis.call('GET', KEYS[1]))
	if is_uncontended_group(claim) then
		local token, used, entry = unpack(redis.call('HMGET', KEYS[5], 'token', 'used', owner))
		local permits = token == claim.token and only_hold_permits(entry, hold)
		if permits then
			local last_to_expire = redis.call('ZRANGE', KEYS[6], -2, -1)
			if #last_to_expire == 1 then
				redis.call('DEL', KEYS[1], KEYS[5], KEYS[6])
				return 0
			elseif last_to_expire[2] ~= owner then
				-- The claim's expiry stays the same.
				redis.call('HDEL', KEYS[5], owner)
				redis.call('HSET', KEYS[5], 'used', digits(used - permits))
				redis.call('ZREM', KEYS[6], owner)
				return 0
			end
		end
	end
end
