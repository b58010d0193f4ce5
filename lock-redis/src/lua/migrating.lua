-- The steps of a renewal or a release while the lock's slot is being migrated.
--
-- ARGV  1 step  2 owner  3 hold  4 TTL, ms  5 the step's value
--
-- Step     KEYS                    Value    Reply; nil if the step does not apply, and nothing was changed
-- member   members                 permits  {token, holds, the member's own release request or nil}
-- lease    leases                           1
-- group    claim                   token    {first member, release request or ""}
-- release  claim                            1
-- leave    claim, members, leases           1

--include lib/record.lua
local step, owner, hold, ttl, value = ARGV[1], ARGV[2], ARGV[3], tonumber(ARGV[4]), ARGV[5]
local _, time = read_clock()

local function extend(key, lease)
	redis.call('PEXPIRE', key, digits(math.max(redis.call('PTTL', key), lease)))
end

local function is_live(leases)
	-- Equivalent to ZSCORE, which existing ACL rules do not allow.
	return tonumber(redis.call('ZADD', leases, 'XX', 'INCR', 0, owner) or 0) > time
end

if step == 'member' then
	local fields = redis.call('HMGET', KEYS[1], 'token', owner, 'request:' .. owner)
	local member = read_member(fields[2])
	local mode = member and member.holds[hold]
	-- A downgrade needs all keys.
	if mode and mode.permits == tonumber(value) then
		extend(KEYS[1], ttl + 1000)
		return { fields[1], member.count, fields[3] }
	end
elseif step == 'lease' then
	if is_live(KEYS[1]) then
		redis.call('ZADD', KEYS[1], 'GT', digits(time + ttl), owner)
		extend(KEYS[1], ttl + 1000)
		return 1
	end
elseif step == 'group' then
	local claim = read_claim(redis.call('GET', KEYS[1]))
	if claim and claim.owner == GROUP and claim.token == value then
		extend(KEYS[1], ttl)
		return { claim.holds, claim.reason or '' }
	end
elseif step == 'release' then
	local claim = read_claim(redis.call('GET', KEYS[1]))
	if claim and claim.owner == owner and claim.holds == hold then
		return redis.call('DEL', KEYS[1])
	end
elseif step == 'leave' then
	local claim = read_claim(redis.call('GET', KEYS[1]))
	local fields = redis.call('HMGET', KEYS[2], 'token', 'used', owner)
	local permits = only_hold_permits(fields[3], hold)
	if permits and claim and claim.owner == GROUP and claim.token == fields[1] and is_live(KEYS[3]) then
		if redis.call('ZCARD', KEYS[3]) == 1 then
			redis.call('DEL', KEYS[1], KEYS[2], KEYS[3])
		else
			redis.call('HDEL', KEYS[2], owner, 'request:' .. owner)
			redis.call('HSET', KEYS[2], 'used', digits(fields[2] - permits))
			redis.call('ZREM', KEYS[3], owner)
			local last = redis.call('ZRANGE', KEYS[3], -1, -1, 'WITHSCORES')[2]
			redis.call('PEXPIRE', KEYS[1], digits(math.max(last - time, 1)))
		end
		return 1
	end
end
return false
