-- The first part of enter/slow.lua, for locks without waiters or a release request: the first claim creates a
-- group, and others join it if there is room. It comes before the functions of lib/queue.lua, since defining
-- them takes time.
local owner, hold, ttl, asker = ARGV[1], ARGV[2], tonumber(ARGV[3]), ARGV[4]
local clock = redis.call('TIME')
local time = clock[1] * 1000 + math.floor(clock[2] / 1000)
local ends = string.format('%.0f', time + ttl)
local GROUP = string.rep('f', 32)
given = ARGV[8]

local now = clock[1] .. string.rep('0', 6 - #clock[2]) .. clock[2]
local part = hold .. ':' .. ARGV[5] .. ':' .. ARGV[6] .. '\n' .. now .. '\n' .. asker

local is_plain = ARGV[7] ~= 'renew' and #ARGV[5] < 13
local value = is_plain and redis.call('GET', KEYS[1])
if is_plain and not value then
	local last, token = redis.call('GET', KEYS[4]), given or now
	if not last or #last == #token and last < token and string.find(last, '^%d+$') then
		local pid, host = string.match(asker, '^(%d+)\n([^\n]*)')
		redis.call('SET', KEYS[4], token, 'PX', RETENTION)
		redis.call('SET', KEYS[1], '-' .. GROUP .. '\n' .. owner .. '\n' .. token .. '\n' .. now .. '\n' .. pid .. '\n' .. host .. '\nshared', 'PX', ARGV[3])
		redis.call('DEL', KEYS[5], KEYS[6])
		redis.call('HSET', KEYS[5], 'token', token, 'used', ARGV[5], owner, part)
		redis.call('ZADD', KEYS[6], ends, owner)
		redis.call('PEXPIRE', KEYS[5], ttl + 1000)
		redis.call('PEXPIRE', KEYS[6], ttl + 1000)
		return { 1, token, owner, 1 }
	end
elseif value and string.sub(value, 1, 33) == '-' .. GROUP then
	local first, token = string.match(value, '^.%x+\n(%x+)\n(%d+)\n%d+\n%d+\n[^\n]*\nshared$')
	local group = redis.call('HMGET', KEYS[5], 'token', 'used', owner)
	if token and group[1] == token and not group[3] then
		local limit = tonumber(redis.call('GET', KEYS[7]) or ARGV[6])
		local used = tonumber(group[2])
		if used + math.min(tonumber(ARGV[5]), limit) <= limit then
			redis.call('HSET', KEYS[5], 'used', string.format('%.0f', used + ARGV[5]), owner, part)
			redis.call('ZADD', KEYS[6], ends, owner)
			if redis.call('PTTL', KEYS[1]) < ttl then
				redis.call('PEXPIRE', KEYS[1], ttl)
				redis.call('PEXPIRE', KEYS[5], ttl + 1000)
				redis.call('PEXPIRE', KEYS[6], ttl + 1000)
			end
			return { 1, token, first, 1 }
		end
	end
end
