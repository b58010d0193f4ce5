-- Reads the holder and the waiters of several locks; changes nothing.
--
-- KEYS  for each lock: claim, queue, waiters; or only one lock's claim, to read no waiters
--
-- Replies with a list, in the order of the locks:
--   nil                                             neither a holder nor waiters
--   {claim, ms left, now in µs, waiter, waiter, …}  the claim is "" when there is none
local time = redis.call('TIME')
local now = time[1] .. string.format('%06d', time[2])

local function read_lock(claim, queue, waiters)
	local holder = redis.call('GET', claim)
	local holds = queue and redis.call('ZRANGE', queue, 0, -1) or {}
	if not holder and #holds == 0 then
		return false
	end
	local answer = { holder or '', redis.call('PTTL', claim), now }
	-- `unpack` is limited by the size of Lua's stack.
	for first = 1, #holds, 1000 do
		for _, entry in ipairs(redis.call('HMGET', waiters, unpack(holds, first, math.min(first + 999, #holds)))) do
			answer[#answer + 1] = entry or nil
		end
	end
	return answer
end

local answers = {}
for i = 1, #KEYS, 3 do
	answers[#answers + 1] = read_lock(KEYS[i], KEYS[i + 1], KEYS[i + 2])
end
return answers
