-- Gives a grant the ticket that the other servers of a Redlock have for it.
--
-- KEYS  1 claim  2 queue  3 waiters  4 token  5 members; missing if the client has never shared a lock
-- ARGV  1 the grant's token on this server  2 its new token  3 the first member, if it is a group
--
-- Replies
--   1  replaced
--   0  the lock is free, or its grant has another token

--include lib/record.lua
--include lib/queue.lua
local claim = read_claim(redis.call('GET', CLAIM))
if not claim or claim.token ~= ARGV[1] then
	return 0
end
if claim.owner == GROUP then
	if not KEYS[5] or redis.call('HGET', KEYS[5], 'token') ~= claim.token then
		return 0
	end
	claim.holds = ARGV[3]
end
set_token(claim, ARGV[2])
if claim.owner == GROUP then
	redis.call('HSET', KEYS[5], 'token', claim.token)
end
return 1
