-- Releases one hold of a member, or all of them.
--
-- KEYS  as in lib/group.lua
-- ARGV  1 owner  2 hold; "" for all  3 for all: when the member joined, in µs
--
-- Replies
--   0, 1, …     released; the remaining hold count
--   -2          the owner has no such hold
--   DISTLOCK …  the claim key has a foreign value

--include lib/guarded.lua
--include lib/record.lua

-- Releases a member's only hold in a lock without waiters or a release request. Returns nil in every other case.
-- It checks the member's stored holds, and that the claim's expiry belongs to another member or ends with this one.
local function release_uncontended(owner, hold)
	local claim = read_claim(redis.call('GET', KEYS[1]))
	if is_uncontended_group(claim) then
		local token, used, entry = unpack(redis.call('HMGET', KEYS[5], 'token', 'used', owner))
		local permits = token == claim.token and only_hold_permits(entry, hold)
		if permits then
			local last_to_expire = redis.call('ZRANGE', KEYS[6], -2, -1)
			if #last_to_expire == 1 then
				redis.call('DEL', KEYS[1], KEYS[5], KEYS[6])
				return true
			elseif last_to_expire[2] ~= owner then
				-- The claim's expiry stays the same.
				redis.call('HDEL', KEYS[5], owner)
				redis.call('HSET', KEYS[5], 'used', digits(used - permits))
				redis.call('ZREM', KEYS[6], owner)
				return true
			end
		end
	end
end

return guarded(function()
	local owner, hold = ARGV[1], ARGV[2]
	if release_uncontended(owner, hold) then
		return 0
	end
	--include lib/queue.lua
	--include lib/group.lua
	local claim, foreign = live_claim()
	if foreign then
		return foreign
	end
	if claim and claim.owner == owner and hold ~= '' and has_hold(claim, hold) then
		-- The group has become an exclusive grant since the caller saw it.
		claim = convert_to_group(claim)
	end
	if not is_group(claim) then
		return -2
	end
	local member = load_member(owner)
	if member and member.holds[hold] then
		member.holds[hold] = nil
	elseif member and hold == '' and member.since == ARGV[3] then
		member.holds = {}
	else
		return -2
	end
	local before = member.permits
	store_member(owner, member)
	settle(claim, 1, before - member.permits)
	return member.count
end)
