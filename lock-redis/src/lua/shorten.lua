-- Shortens the lease of an owner's only hold.
--
-- KEYS  as in lib/group.lua
-- ARGV  1 owner  2 hold  3 TTL in ms
--
-- Replies
--   1           the lease ends within the TTL
--   0           the owner does not have this hold, or has others too
--   DISTLOCK …  the claim key has a foreign value

--include lib/record.lua
--include lib/queue.lua
--include lib/group.lua
local owner, hold, ttl = ARGV[1], ARGV[2], tonumber(ARGV[3])
local claim, foreign = live_claim()
if foreign then
	return foreign
end
if is_group(claim) and only_hold_permits(redis.call('HGET', MEMBERS, owner), hold) then
	-- `time` is rounded down.
	redis.call('ZADD', LEASES, 'XX', 'LT', digits(time + 1 + ttl), owner)
	update_expiry()
elseif claim and claim.owner == owner and claim.holds == hold then
	redis.call('PEXPIRE', CLAIM, math.min(redis.call('PTTL', CLAIM), ttl))
else
	return 0
end
-- The first waiter's timer is set to the former end.
local first = redis.call('ZRANGE', QUEUE, 0, 0)[1]
local waiter = first and read_waiter(redis.call('HGET', WAITERS, first))
if waiter then
	notify(waiter.channel, first)
end
return 1
