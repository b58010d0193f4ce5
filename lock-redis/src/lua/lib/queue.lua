-- Functions for all scripts: the claim, the token, the queue and the handover.
local CLAIM, QUEUE, WAITERS, TOKEN = KEYS[1], KEYS[2], KEYS[3], KEYS[4]

local FOREIGN = 'DISTLOCK the key holds a value that is not a lock'

-- Reads a claim into a table; nil if there is none, and an error reply if distlock has not written it.
local function read_claim(value)
	if not value then
		return nil
	end
	local mark, owner, holds, token, rest = string.match(value, '^([-+])(%x+)\n([%x,]+)\n(%d+)(\n%d+\n.*)$')
	if owner then
		return { mark = mark, owner = owner, holds = holds, token = token, rest = '\n' .. token .. rest }
	end
	return nil, redis.error_reply(FOREIGN)
end

local function has_hold(holds, hold)
	return string.find(',' .. holds .. ',', ',' .. hold .. ',', 1, true) ~= nil
end

local function count(holds)
	local _, commas = string.gsub(holds, ',', '')
	return commas + 1
end

-- The server's time in µs since 1970, as digits.
local function micros()
	local time = redis.call('TIME')
	return time[1] .. string.rep('0', 6 - #time[2]) .. time[2]
end

-- The digits of a token, and its mark; nil if it is no token.
local function read_token(last)
	return string.match(last or '0', '^(%d+)(%+?)$')
end

-- The decimal number after `digits`, exact at any length.
local function successor(digits)
	local head, digit, nines = string.match(digits, '^(%d-)([0-8]?)(9*)$')
	if digit == '' then
		digit = '0'
	end
	return head .. (digit + 1) .. string.rep('0', #nines)
end

local function is_less(a, b)
	return #a < #b or #a == #b and a < b
end

-- A token that is larger than every earlier one; or nil and an error reply.
local function next_token(last, now)
	local digits = type(last) ~= 'table' and read_token(last)
	if not digits then
		return nil, redis.error_reply(FOREIGN)
	end
	local token = now
	if not is_less(digits, now) then
		token = successor(digits)
		if is_less('18446744073709551615', token) then
			return nil, redis.error_reply('DISTLOCK the last token is the largest there is')
		end
	end
	return token
end

-- Grants the lock, and marks whether there are waiters. Returns the server's reply, perhaps an error.
local function grant(id, token, since, asker, lease, waited_for)
	local set = redis.pcall('SET', TOKEN, token .. (waited_for and '+' or ''), 'PX', RETENTION)
	if set.err then
		return set
	end
	local mark = waited_for and '+' or '-'
	return redis.pcall('SET', CLAIM, mark .. id .. token .. '\n' .. since .. '\n' .. asker, 'PX', lease)
end

-- Removes the entries of a waiter that has left the queue.
local function forget(hold, owner)
	redis.call('HDEL', WAITERS, hold, 'owner:' .. owner)
end

-- The owner and the channel of a waiter, since when it waits, and its asker.
local function read_entry(entry)
	return string.match(entry, '^(%x+)\n([^\n]*)\n(%d+)\n(.*)$')
end

-- Notifications for the process that runs the script, whose channel is `here`: the reply contains them.
local notices = {}

-- Notifies the process of a waiter, if the user may publish.
local function tell(channel, notice)
	if channel == here then
		notices[#notices + 1] = notice
	elseif channel ~= '-' then
		redis.pcall('PUBLISH', channel, notice)
	end
end

-- Whether a channel has a subscriber at this server; nil if the user may not ask. The reply of PUBLISH does
-- not show that, since it also counts subscribers to patterns.
local function is_heard(channel)
	local count = redis.pcall('PUBSUB', 'NUMSUB', channel)
	if not count.err then
		return count[2] > 0
	end
end

-- Whether an asker may notify waiters; if not, its process id begins with a 0.
local function can_tell(asker)
	return string.sub(asker, 1, 1) ~= '0'
end

-- Notifies the owner's other claims in the queue that they may enter.
local function tell_owner(owner)
	if redis.call('HDEL', WAITERS, 'many:' .. owner) == 0 then
		return
	end
	local all = redis.call('HGETALL', WAITERS)
	for i = 1, #all, 2 do
		local its, channel = read_entry(all[i + 1])
		if its == owner then
			tell(channel, all[i])
		end
	end
end

-- Also notifies the waiters near the front. With the mark `+`, they poll from now on, in case that those
-- ahead hang. Waiters in the process of the first one are notified with the same message, others separately.
local function add_near(channel, notice, mark, near, entries)
	for i, hold in ipairs(near) do
		local _, its = read_entry(entries[i + 1] or '')
		if its == channel then
			notice = notice .. ' ' .. mark .. hold
		elseif its then
			tell(its, mark .. hold)
		end
	end
	return notice
end

-- Hands a free lock to the first waiter whose process is alive: grants it for the claim window, and notifies
-- the waiter to ask for the full lease. Without waiters, or without a valid token, the lock stays free.
--
-- `last` is the last token, if known. If `claimer` is the first waiter, it is only removed from the queue,
-- since it makes the attempt that runs this. Returns the hold that is next, or nil.
local function hand_over(last, claimer)
	while true do
		local first = redis.call('ZPOPMIN', QUEUE)[1]
		if not first then
			redis.call('DEL', CLAIM)
			return nil
		end
		local near = redis.call('ZRANGE', QUEUE, 0, 1)
		local entries = redis.call('HMGET', WAITERS, first, unpack(near))
		local owner, channel, _, asker = read_entry(entries[1] or '')
		if owner then
			forget(first, owner)
			if first == claimer then
				return first
			end
			-- Checked before the grant, so that one release creates one holder at most.
			if channel == '-' or channel == here or is_heard(channel) ~= false then
				local now = micros()
				local token = next_token(last or redis.pcall('GET', TOKEN), now)
				if not token or grant(owner .. '\n' .. first .. '\n', token, now, asker, WINDOW, #near > 0).err then
					-- Out of memory, or distlock has not written the token: the lock is still freed.
					redis.call('DEL', CLAIM)
				end
				-- If the new holder cannot notify waiters, those near the front have to find that out: they are
				-- notified to try again at once.
				local mark = can_tell(asker) and '+' or ''
				tell(channel, add_near(channel, first, mark, near, entries))
				tell_owner(owner)
				return first
			end
			-- It may listen at another server, which forwards this. Then it gets its position back.
			tell(channel, first)
		end
	end
end
