-- The rest of acquire/fast.lua: every case but an uncontended grant. Follows lib/queue.lua.
local owner, hold = string.sub(id, 2, 33), string.sub(id, 35, 66)
local channel, queued_since = not given_token and ARGV[4], ARGV[5]

-- Grants the lock to this request, given the value of the token key.
local function grant_request(token_value)
	local token, refusal = next_token(token_value, now)
	if not token then
		return refusal
	end
	local claim = { owner = owner, holds = hold, token = token, since = now, asker = asker }
	local set = grant(claim, ttl, redis.call('EXISTS', QUEUE) == 1)
	return set.err and set or { 1, token, 1 }
end

-- Undoes the first part's write of the token key. A foreign value is restored without an expiry.
local function restore_token()
	if read_token(last) then
		redis.call('SET', TOKEN, last, 'PX', RETENTION)
	else
		redis.call('SET', TOKEN, last)
	end
end

if was_free then
	-- The first part has written the claim, and then rejected the last token.
	if type(last) == 'string' and redis.call('EXISTS', QUEUE) == 0 then
		local answer = grant_request(last)
		if answer.err then
			restore_token()
			redis.call('DEL', CLAIM)
		end
		return answer
	end
	redis.call('DEL', CLAIM)
	if type(last) ~= 'string' then
		return last
	end
	restore_token()
	if not read_token(last) then
		return redis.error_reply(FOREIGN)
	end
end

local value = redis.call('GET', CLAIM)
local claim, foreign = read_claim(value)
if foreign then
	return foreign
end

if not claim then
	local first = hand_over(nil, hold)
	if first == hold or not first then
		local answer = grant_request(redis.call('GET', TOKEN))
		if not answer.err then
			notify_owner(owner)
		end
		return answer
	end
	value = redis.call('GET', CLAIM)
	claim = read_claim(value)
end

-- A reentrant or repeated request, or one that follows a handover.
if claim and claim.owner == owner then
	local lease = math.max(redis.call('PTTL', CLAIM), tonumber(ttl))
	if has_hold(claim, hold) then
		-- Always a write, so that WAIT has something to wait for.
		redis.call('PEXPIRE', CLAIM, lease)
		if given_token and is_less(claim.token, given_token) then
			set_token(claim, given_token)
		end
	else
		claim.holds = claim.holds .. ',' .. hold
		redis.call('SET', CLAIM, format_claim(claim), 'PX', lease)
	end
	if redis.call('ZREM', QUEUE, hold) == 1 then
		delete_waiter(hold, owner)
		notify_owner(owner)
	end
	return { 1, claim.token, hold_count(claim) }
end

-- Sets the marks of the claim and the token, so that the next release or attempt checks the queue. Returns an error
-- reply on failure.
local function mark_waiters()
	if claim and claim.mark == '+' then
		return
	end
	local token, mark = read_token(redis.call('GET', TOKEN))
	if not token then
		return redis.error_reply(FOREIGN)
	end
	if mark == '' then
		redis.call('SET', TOKEN, format_token(token, true), 'PX', RETENTION)
	end
	if claim then
		redis.call('SETRANGE', CLAIM, 0, '+')
	end
end

-- Adds the hold to the queue, or updates its entry if it has a `rank`. Returns an error reply on failure.
local function enqueue(rank)
	-- Redis keeps a script's writes after an error. So the first error stops all writes, and the hold is removed again:
	-- otherwise a key could stay without an expiry.
	local refusal
	local function write(...)
		local answer = not refusal and redis.pcall(...)
		if type(answer) == 'table' and answer.err then
			refusal = answer
		end
		return answer
	end

	local since = queued_since or now
	local extends_keys = true
	if rank then
		local waiter = read_waiter(redis.call('HGET', WAITERS, hold))
		since = waiter and waiter.since or since
	else
		local score = since
		if not queued_since then
			-- Scores increase even if the clock was set back.
			local tail = redis.call('ZRANGE', QUEUE, -1, -1, 'WITHSCORES')[2]
			if tail and tonumber(tail) >= tonumber(now) then
				score = digits(tonumber(tail) + 1)
			end
			-- Unless the queue is new, one arrival in a hundred is enough to keep its keys alive.
			extends_keys = not tail or string.sub(now, -2) == '00'
		end
		write('ZADD', QUEUE, score, hold)
		if write('HSETNX', WAITERS, 'owner:' .. owner, hold) == 0 then
			write('HSET', WAITERS, 'many:' .. owner, '')
		end
	end
	write('HSET', WAITERS, hold, format_waiter({ owner = owner, channel = channel, since = since, asker = asker }))
	if extends_keys then
		write('PEXPIRE', QUEUE, RETENTION)
		write('PEXPIRE', WAITERS, RETENTION)
	end
	if refusal and not rank then
		redis.pcall('ZREM', QUEUE, hold)
		redis.pcall('HDEL', WAITERS, hold, 'owner:' .. owner)
	end
	return refusal
end

local rank, notified = redis.call('ZRANK', QUEUE, hold), 0
if channel then
	if channel ~= '-' and has_subscriber(channel) == false then
		-- The waiter is subscribed on another server. It polls instead, so that it does not count as dead.
		channel = '-'
	end
	local refusal = mark_waiters() or enqueue(rank)
	if refusal then
		return refusal
	end
	if claim and channel ~= '-' and can_notify(claim.asker) then
		notified = 1
	end
end
local queued = redis.call('ZCARD', QUEUE)
if channel and not rank then
	-- A new waiter is last, unless it has got its earlier position back.
	rank = queued_since and redis.call('ZRANK', QUEUE, hold) or queued - 1
end
return { 0, value or '', redis.call('PTTL', CLAIM), rank and rank + 1 or 0, queued, now, notified }
