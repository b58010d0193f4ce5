-- Reads the members and the waiters of a lock, with their modes; changes nothing.
--
-- KEYS  1 claim  2 queue  3 waiters  4 members  5 leases  6 limit
--
-- Replies with {now in µs, limit, claim, ms left, members, waiters}; missing values are "" or 0.
--   members  {owner, expiry in ms, entry, …}; empty for an exclusive lock
--   waiters  {entry, PERMITS/LIMIT, …}

--include lib/record.lua
local now, time = read_clock()
local value = redis.call('GET', KEYS[1])
local claim, members, waiters = read_claim(value), {}, {}
if claim and claim.owner == GROUP and redis.call('HGET', KEYS[4], 'token') == claim.token then
	local leases = redis.call('ZRANGE', KEYS[5], '(' .. digits(time), '+inf', 'BYSCORE', 'WITHSCORES')
	for i = 1, #leases, 2 do
		members[#members + 1] = leases[i]
		members[#members + 1] = leases[i + 1]
		members[#members + 1] = redis.call('HGET', KEYS[4], leases[i])
	end
end
for _, hold in ipairs(redis.call('ZRANGE', KEYS[2], 0, -1)) do
	waiters[#waiters + 1] = redis.call('HGET', KEYS[3], hold) or ''
	waiters[#waiters + 1] = redis.call('HGET', KEYS[3], 'mode:' .. hold) or ''
end
return { now, redis.call('GET', KEYS[6]) or '', value or '', redis.call('PTTL', KEYS[1]), members, waiters }
