-- The rest of an exclusive attempt: every case but an uncontended grant. Needs lib/queue.lua.

-- Grants the lock to a request, given the value of the token key.
local function grant_request(request, token_value)
	local token, refusal = next_token(token_value, request.new_token)
	if not token then
		return refusal
	end
	local claim = { owner = request.owner, holds = request.hold, token = token, since = request.now, asker = request.asker }
	local set = grant(claim, request.ttl, redis.call('EXISTS', QUEUE) == 1)
	return set.err and set or { 1, token, 1 }
end

-- Undoes the write of the token key by `begin_attempt`. A foreign value is restored without an expiry.
local function restore_token(last)
	if read_token(last) then
		redis.call('SET', TOKEN, last, 'PX', RETENTION)
	else
		redis.call('SET', TOKEN, last)
	end
end

-- Corrects or undoes the writes of `begin_attempt`, which sets the claim key before it checks the last token. Returns
-- the reply, or nil if the queue must be checked.
local function correct_first_writes(request)
	local last = request.last_token
	if type(last) == 'string' and redis.call('EXISTS', QUEUE) == 0 then
		local answer = grant_request(request, last)
		if answer.err then
			restore_token(last)
			redis.call('DEL', CLAIM)
		end
		return answer
	end
	redis.call('DEL', CLAIM)
	if type(last) ~= 'string' then
		return last
	end
	restore_token(last)
	if not read_token(last) then
		return redis.error_reply(FOREIGN)
	end
end

-- Grants a request of the claim's owner: a reentrant or repeated one, or one that follows a handover.
local function reenter(request, claim)
	local owner, hold = request.owner, request.hold
	local lease = math.max(redis.call('PTTL', CLAIM), tonumber(request.ttl))
	if has_hold(claim, hold) then
		-- Always a write, so that WAIT has something to wait for.
		redis.call('PEXPIRE', CLAIM, lease)
		if request.given_token and is_less(claim.token, request.given_token) then
			set_token(claim, request.given_token)
		end
	else
		claim.holds = claim.holds .. ',' .. hold
		redis.call('SET', CLAIM, format_claim(claim), 'PX', lease)
	end
	if redis.call('ZREM', QUEUE, hold) == 1 then
		delete_waiter(hold, owner)
		notify_owner(owner)
	end
	took_turn(claim)
	return { 1, claim.token, hold_count(claim) }
end

-- Adds the "+" mark to the claim and token keys, so that the next release or attempt checks the queue. Returns an error
-- reply on failure.
local function mark_waiters(claim)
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
local function enqueue(request, rank)
	local owner, hold, now, queued_since = request.owner, request.hold, request.now, request.queued_since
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
			if not tail then
				-- Each new queue restarts the hash's expiry, so a stray field would otherwise stay forever. HGET
				-- fails on a foreign value, which is then left alone.
				write('HGET', WAITERS, hold)
				write('DEL', WAITERS)
			end
		end
		write('ZADD', QUEUE, score, hold)
		if write('HSETNX', WAITERS, 'owner:' .. owner, hold) == 0 then
			write('HSET', WAITERS, 'many:' .. owner, '')
		end
	end
	local waiter = { owner = owner, channel = request.channel, since = since, asker = request.asker }
	write('HSET', WAITERS, hold, format_waiter(waiter))
	if request.mode then
		write('HSET', WAITERS, 'mode:' .. hold, request.mode)
	end
	if extends_keys then
		write('PEXPIRE', QUEUE, RETENTION)
		write('PEXPIRE', WAITERS, RETENTION)
	end
	if refusal and not rank then
		redis.pcall('ZREM', QUEUE, hold)
		redis.pcall('HDEL', WAITERS, hold, 'owner:' .. owner, 'mode:' .. hold)
	end
	return refusal
end

-- Replies that the lock is busy, and queues a request that has a channel. `claim` was read from `value`.
local function reply_busy(request, claim, value)
	local rank, notified = redis.call('ZRANK', QUEUE, request.hold), 0
	if request.channel then
		if request.channel ~= '-' and has_subscriber(request.channel) == false then
			-- The waiter is subscribed on another server. It polls instead, so that it does not count as dead.
			request.channel = '-'
		end
		local refusal = mark_waiters(claim) or enqueue(request, rank)
		if refusal then
			return refusal
		end
		if claim and request.channel ~= '-' and can_notify(claim.asker) then
			notified = 1
		end
	end
	local queued = redis.call('ZCARD', QUEUE)
	if request.channel and not rank then
		-- A new waiter is last, unless its earlier position was restored.
		rank = request.queued_since and redis.call('ZRANK', QUEUE, request.hold) or queued - 1
	end
	return { 0, value or '', redis.call('PTTL', CLAIM), rank and rank + 1 or 0, queued, request.now, notified }
end

-- Continues a request that `begin_attempt` has not granted, and returns the reply.
local function finish_attempt(request)
	request.owner, request.hold = string.sub(request.id, 2, 33), string.sub(request.id, 35, 66)
	local answer = request.was_free and correct_first_writes(request)
	if answer then
		return answer
	end

	local value = redis.call('GET', CLAIM)
	local claim, foreign = read_claim(value)
	if foreign then
		return foreign
	end
	if not claim then
		local first = hand_over(nil, request.hold)
		if first == request.hold or not first then
			answer = grant_request(request, redis.call('GET', TOKEN))
			if not answer.err then
				notify_owner(request.owner)
			end
			return answer
		end
		value = redis.call('GET', CLAIM)
		claim = read_claim(value)
	end
	if claim and claim.owner == request.owner then
		return reenter(request, claim)
	end
	return reply_busy(request, claim, value)
end
