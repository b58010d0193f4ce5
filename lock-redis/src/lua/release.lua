-- Releases one exclusive hold, or removes a waiter from the queue.
--
-- KEYS  1 claim  2 queue  3 waiters  4 token
-- ARGV  1 "-OWNER\nHOLD\n"  2 the caller's channel; missing if it has no subscription
--
-- Replies
--   0, 1, …     released; the remaining hold count
--   -1          removed from the queue
--   -2          neither a live hold nor a waiter
--   -3, -4      as -1 and -2, but the lock's group may have the hold
--   {…, text}   the same, with a notification for the caller's channel
--   DISTLOCK …  the claim key has a foreign value

-- An uncontended release ends here. The prefix checks for waiters, with which the claim would begin with "+", and for other holds.
local id, value = ARGV[1], redis.call('GET', KEYS[1])
if value and string.sub(value, 1, 67) == id then
	redis.call('DEL', KEYS[1])
	return 0
end

--include lib/record.lua
--include lib/queue.lua
local owner, hold = string.sub(id, 2, 33), string.sub(id, 35, 66)
own_channel = ARGV[2]

local function reply(answer)
	return #own_notifications == 0 and answer or { answer, table.concat(own_notifications, ' ') }
end

local claim, foreign = read_claim(value)
if foreign then
	return foreign
end

-- A holder can be queued too, by an attempt while it was in a group. It must not be handed the lock again.
local answer = -2
local waiter = read_waiter(redis.call('HGET', WAITERS, hold))
if waiter and waiter.owner == owner then
	redis.call('ZREM', QUEUE, hold)
	delete_waiter(hold, owner)
	answer = -1
end

if claim and claim.owner == owner and has_hold(claim, hold) then
	local remaining = {}
	for other in string.gmatch(claim.holds, '%x+') do
		if other ~= hold then
			remaining[#remaining + 1] = other
		end
	end
	if #remaining == 0 then
		hand_over(claim.token)
	else
		claim.holds = table.concat(remaining, ',')
		redis.call('SET', CLAIM, format_claim(claim), 'KEEPTTL')
	end
	return reply(#remaining)
end

if not claim then
	hand_over()
elseif claim.owner == GROUP and claim.holds == owner then
	-- A hold that was ever exclusive belongs to its group's first member, since an upgrade founds a new group.
	answer = answer - 2
end
return reply(answer)
