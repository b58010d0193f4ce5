-- Asks the holder to release the lock. Follows lib/queue.lua.
--
-- KEYS  1 claim  2 members  3 leases
-- ARGV  1 the token of the grant; "" for any  2 the reason
--
-- Replies
--   1           the request is recorded; the first reason stays
--   0           the lock is free, or its grant has another token
--   DISTLOCK …  the claim was not written by distlock
local value = redis.call('GET', CLAIM)
local claim, foreign = read_claim(value)
if foreign then
	return foreign
end
if not claim or ARGV[1] ~= '' and ARGV[1] ~= claim.token then
	return 0
end
-- The reason is an additional line at the end of a claim.
local _, lines = string.gsub(value, '\n', '')
if lines == 6 then
	redis.call('SET', CLAIM, value .. '\n' .. ARGV[2], 'KEEPTTL')
elseif claim.owner == string.rep('f', 32) then
	-- Members that joined after the earlier request get this one.
	for _, owner in ipairs(redis.call('ZRANGE', KEYS[3], 0, -1)) do
		if redis.call('HGET', KEYS[2], 'request:' .. owner) == '' then
			redis.call('HSET', KEYS[2], 'request:' .. owner, ARGV[2])
		end
	end
end
return 1
