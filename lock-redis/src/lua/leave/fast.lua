-- The first part of leave/slow.lua, for a single hold of a lock without waiters or a release request.
local owner, hold = ARGV[1], ARGV[2]
local value = redis.call('GET', KEYS[1])
if value and hold ~= '' and string.sub(value, 1, 33) == '-' .. string.rep('f', 32) then
	local group = redis.call('HMGET', KEYS[5], 'token', 'used', owner)
	local permits = string.match(group[3] or '', '^' .. hold .. ':(%d+):%d+\n')
	if permits and group[1] == string.match(value, '^.%x+\n%x+\n(%d+)\n%d+\n%d+\n[^\n]*\nshared$') then
		local ends = redis.call('ZRANGE', KEYS[6], -2, -1)
		if #ends == 1 then
			redis.call('DEL', KEYS[1], KEYS[5], KEYS[6])
			return 0
		elseif ends[2] ~= owner then
			-- The last lease still ends at the same time.
			redis.call('HDEL', KEYS[5], owner)
			redis.call('HSET', KEYS[5], 'used', string.format('%.0f', group[2] - permits))
			redis.call('ZREM', KEYS[6], owner)
			return 0
		end
	end
end
