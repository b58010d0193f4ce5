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
local step, owner, hold, ttl, value = ARGV[1], ARGV[2], ARGV[3], tonumber(ARGV[4]), ARGV[5]
local clock = redis.call('TIME')
local time = clock[1] * 1000 + math.floor(clock[2] / 1000)
local GROUP = '^[-+]' .. string.rep('f', 32) .. '\n(%x+)\n(%d+)\n%d+\n%d+\n[^\n]*\n[^\n]*\n?(.*)$'

local function digits(number)
	return string.format('%.0f', number)
end

local function extend(key, lease)
	redis.call('PEXPIRE', key, digits(math.max(redis.call('PTTL', key), lease)))
end

local function is_live(leases)
	-- As ZSCORE, which existing ACL rules do not allow.
	return tonumber(redis.call('ZADD', leases, 'XX', 'INCR', 0, owner) or 0) > time
end

if step == 'member' then
	local fields = redis.call('HMGET', KEYS[1], 'token', owner, 'request:' .. owner)
	local holds = string.match(fields[2] or '', '^[^\n]*')
	-- A downgrade needs all keys.
	if string.find(holds, hold .. ':' .. value .. ':', 1, true) then
		extend(KEYS[1], ttl + 1000)
		return { fields[1], select(2, string.gsub(holds, ',', '')) + 1, fields[3] }
	end
elseif step == 'lease' then
	if is_live(KEYS[1]) then
		redis.call('ZADD', KEYS[1], 'GT', digits(time + ttl), owner)
		extend(KEYS[1], ttl + 1000)
		return 1
	end
elseif step == 'group' then
	local founder, token, reason = string.match(redis.call('GET', KEYS[1]) or '', GROUP)
	if token == value then
		extend(KEYS[1], ttl)
		return { founder, reason }
	end
elseif step == 'release' then
	if string.sub(redis.call('GET', KEYS[1]) or '', 2, 67) == owner .. '\n' .. hold .. '\n' then
		return redis.call('DEL', KEYS[1])
	end
elseif step == 'leave' then
	local _, token = string.match(redis.call('GET', KEYS[1]) or '', GROUP)
	local fields = redis.call('HMGET', KEYS[2], 'token', 'used', owner)
	local permits = string.match(fields[3] or '', '^' .. hold .. ':(%d+):%d+\n')
	if permits and token == fields[1] and is_live(KEYS[3]) then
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
