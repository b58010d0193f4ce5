-- The second part of acquire/fast.lua: everything but the grant of an uncontended lock.
id = string.sub(id, 2)
local owner, hold = string.sub(id, 1, 32), string.sub(id, 34, 65)
local channel, came = not given and ARGV[4], ARGV[5]

-- Grants the lock to the claim.
local function take(last)
	local token, refusal = next_token(last, now)
	if not token then
		return refusal
	end
	local waited_for = redis.call('EXISTS', QUEUE) == 1
	local set = grant(id, token, now, asker, ttl, waited_for)
	return set.err and set or { 1, token, 1 }
end

-- Writes back the last token. A value that distlock has not written gets no end, as before.
local function restore()
	if read_token(last) then
		redis.call('SET', TOKEN, last, 'PX', RETENTION)
	else
		redis.call('SET', TOKEN, last)
	end
end

if fresh then
	-- The first part has set the claim already, but not accepted the last token.
	if type(last) == 'string' and redis.call('EXISTS', QUEUE) == 0 then
		local answer = take(last)
		if answer.err then
			restore()
			redis.call('DEL', CLAIM)
		end
		return answer
	end
	redis.call('DEL', CLAIM)
	if type(last) ~= 'string' then
		return last
	end
	restore()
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
	local turn = hand_over(nil, hold)
	if turn == hold or not turn then
		local answer = take(redis.call('GET', TOKEN))
		if not answer.err then
			tell_owner(owner)
		end
		return answer
	end
	value = redis.call('GET', CLAIM)
	claim = read_claim(value)
end

if claim and claim.owner == owner then
	local left = redis.call('PTTL', CLAIM)
	local holds = claim.holds
	if not has_hold(holds, hold) then
		holds = holds .. ',' .. hold
		redis.call('SET', CLAIM, claim.mark .. owner .. '\n' .. holds .. claim.rest, 'PX', math.max(left, tonumber(ttl)))
	else
		-- Always a write, so that WAIT has something to wait for.
		redis.call('PEXPIRE', CLAIM, math.max(left, tonumber(ttl)))
	end
	-- Only without other holds of this owner, which rely on their token.
	if given and holds == hold and is_less(claim.token, given) then
		local mark = claim.mark == '+' and '+' or ''
		redis.call('SET', TOKEN, given .. mark, 'PX', RETENTION)
		local rest = '\n' .. given .. string.sub(claim.rest, #claim.token + 2)
		redis.call('SET', CLAIM, claim.mark .. owner .. '\n' .. holds .. rest, 'PX', math.max(left, tonumber(ttl)))
		claim.token = given
	end
	if redis.call('ZREM', QUEUE, hold) == 1 then
		forget(hold, owner)
		tell_owner(owner)
	end
	return { 1, claim.token, count(holds) }
end

-- Puts the hold into the queue, or keeps it there. Returns an error if that fails.
local function enqueue(rank)
	-- The next release or attempt has to see that there are waiters. The marks of a claim and of its token
	-- are the same.
	if not claim or claim.mark == '-' then
		local digits, mark = read_token(redis.call('GET', TOKEN))
		if not digits then
			return redis.error_reply(FOREIGN)
		end
		if mark == '' then
			redis.call('SET', TOKEN, digits .. '+', 'PX', RETENTION)
		end
		if claim then
			redis.call('SETRANGE', CLAIM, 0, '+')
		end
	end
	-- Redis keeps what a script wrote before an error. So after an error this writes nothing else and removes
	-- the hold from the queue, so that no key stays forever.
	local refusal
	local function write(...)
		local answer = not refusal and redis.pcall(...)
		if type(answer) == 'table' and answer.err then
			refusal = answer
		end
		return answer
	end

	local since = came or now
	local prolong = true
	if rank then
		since = string.match(redis.call('HGET', WAITERS, hold) or '', '^%x+\n[^\n]*\n(%d+)\n') or since
	else
		local score = since
		if not came then
			-- Scores always grow, even if the clock was set back.
			local tail = redis.call('ZRANGE', QUEUE, -1, -1, 'WITHSCORES')[2]
			if tail and tonumber(tail) >= tonumber(now) then
				score = string.format('%.0f', tonumber(tail) + 1)
			end
			-- In a long queue, one arrival in a hundred extends the keys; that is often enough.
			prolong = not tail or string.sub(now, -2) == '00'
		end
		write('ZADD', QUEUE, score, hold)
		if write('HSETNX', WAITERS, 'owner:' .. owner, hold) == 0 then
			write('HSET', WAITERS, 'many:' .. owner, '')
		end
	end
	write('HSET', WAITERS, hold, owner .. '\n' .. channel .. '\n' .. since .. '\n' .. asker)
	if prolong then
		write('PEXPIRE', QUEUE, RETENTION)
		write('PEXPIRE', WAITERS, RETENTION)
	end
	if refusal and not rank then
		redis.pcall('ZREM', QUEUE, hold)
		redis.pcall('HDEL', WAITERS, hold, 'owner:' .. owner)
	end
	return refusal
end

local rank, told = redis.call('ZRANK', QUEUE, hold), 0
if channel then
	if channel ~= '-' and is_heard(channel) == false then
		-- It listens at another server. Without a channel it polls, and does not count as dead.
		channel = '-'
	end
	local refusal = enqueue(rank)
	if refusal then
		return refusal
	end
	if claim and channel ~= '-' and can_tell(string.match(claim.rest, '^\n%d+\n%d+\n(.*)$')) then
		told = 1
	end
end
local queued = redis.call('ZCARD', QUEUE)
if channel and not rank then
	-- Without an earlier position, a new waiter is the last.
	rank = came and redis.call('ZRANK', QUEUE, hold) or queued - 1
end
return { 0, value or '', redis.call('PTTL', CLAIM), rank and rank + 1 or 0, queued, now, told }
