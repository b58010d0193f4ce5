-- Records a release request.
--
-- KEYS  1 claim  2 members  3 leases
-- ARGV  1 the token of the grant; "" for any  2 the reason
--
-- Replies
--   1           recorded; an owner keeps its first reason
--   0           the lock is free, or its grant has another token
--   DISTLOCK …  the claim key has a foreign value

--include lib/record.lua
local claim, foreign = read_claim(redis.call('GET', KEYS[1]))
if foreign then
	return foreign
end
if not claim or ARGV[1] ~= '' and ARGV[1] ~= claim.token then
	return 0
end
if not claim.reason then
	claim.reason = ARGV[2]
	redis.call('SET', KEYS[1], format_claim(claim), 'KEEPTTL')
elseif claim.owner == GROUP then
	-- Members that joined after the earlier request get this one.
	for _, owner in ipairs(redis.call('ZRANGE', KEYS[3], 0, -1)) do
		if redis.call('HGET', KEYS[2], 'request:' .. owner) == '' then
			redis.call('HSET', KEYS[2], 'request:' .. owner, ARGV[2])
		end
	end
end
return 1
