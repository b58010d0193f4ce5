-- Tokens, grants, notifications and the handover. Needs lib/record.lua.
local CLAIM, QUEUE, WAITERS, TOKEN = KEYS[1], KEYS[2], KEYS[3], KEYS[4]

-- Adds one to a decimal string, exactly at any length.
local function successor(number)
	local head, digit, nines = string.match(number, '^(%d-)([0-8]?)(9*)$')
	if digit == '' then
		digit = '0'
	end
	return head .. (digit + 1) .. string.rep('0', #nines)
end

local function is_less(a, b)
	return #a < #b or #a == #b and a < b
end

-- Returns `wanted`, or the successor of the last token if that is larger; or nil and an error reply.
local function next_token(value, wanted)
	local last = type(value) ~= 'table' and read_token(value)
	if not last then
		return nil, redis.error_reply(FOREIGN)
	end
	local token = wanted
	if not is_less(last, wanted) then
		token = successor(last)
		if is_less('18446744073709551615', token) then
			return nil, redis.error_reply('DISTLOCK the last token is the largest there is')
		end
	end
	return token
end

-- Stores a new grant and its token. Returns the server's reply, which may be an error.
local function grant(claim, lease, has_waiters)
	local set = redis.pcall('SET', TOKEN, format_token(claim.token, has_waiters), 'PX', RETENTION)
	if set.err then
		return set
	end
	claim.mark = has_waiters and '+' or '-'
	return redis.pcall('SET', CLAIM, format_claim(claim), 'PX', lease)
end

-- Gives the current grant another token, and keeps its other fields. The last token never decreases.
local function set_token(claim, token)
	local last = read_token(redis.call('GET', TOKEN))
	if last and is_less(last, token) then
		redis.call('SET', TOKEN, format_token(token, claim.mark == '+'), 'PX', RETENTION)
	end
	claim.token = token
	redis.call('SET', CLAIM, format_claim(claim), 'KEEPTTL')
end

-- Deletes the fields of a waiter that has left the queue, and any further ones.
local function delete_waiter(hold, owner, ...)
	redis.call('HDEL', WAITERS, hold, 'owner:' .. owner, 'mode:' .. hold, ...)
end

-- A script may set its caller's channel. Notifications for it are collected for the reply instead of being published.
local own_channel = nil
local own_notifications = {}

-- Notifies a waiter's process. The channel "-" belongs to a waiter that polls.
local function notify(channel, message)
	if channel == own_channel then
		own_notifications[#own_notifications + 1] = message
	elseif channel ~= '-' then
		-- The user may lack the permission.
		redis.pcall('PUBLISH', channel, message)
	end
end

-- Whether a channel's name says that it was subscribed on another node of a cluster.
local this_server
local function is_on_other_node(channel)
	local node = string.match(channel, '@(%x+)$')
	if node and not this_server then
		local info = redis.pcall('INFO', 'server')
		this_server = type(info) == 'string' and string.match(info, 'run_id:(%x+)')
	end
	return node and node ~= this_server
end

-- Whether a channel has a subscriber; nil if that is unknown. NUMSUB needs a permission, and counts only this node's
-- subscribers (its page in the Redis documentation). The reply of PUBLISH would also count pattern subscribers.
local function has_subscriber(channel)
	local count = redis.pcall('PUBSUB', 'NUMSUB', channel)
	if not count.err and (count[2] > 0 or not is_on_other_node(channel)) then
		return count[2] > 0
	end
end

-- Notifies the other queued requests of an owner that now holds the lock, since they are reentrant.
local function notify_owner(owner)
	if redis.call('HDEL', WAITERS, 'many:' .. owner) == 0 then
		return
	end
	local fields = redis.call('HGETALL', WAITERS)
	for i = 1, #fields, 2 do
		local waiter = read_waiter(fields[i + 1])
		if waiter and waiter.owner == owner then
			notify(waiter.channel, fields[i])
		end
	end
end

-- Notifies the new holder and the `following` waiters, whose entries start at `entries[2]`. The prefix "+" makes
-- those retry after the claim window, in case the holder hangs. If the holder cannot notify them, they retry now and
-- learn that they must poll. Waiters in the holder's process share its message.
local function notify_handover(hold, holder, following, entries)
	local prefix, message = can_notify(holder.asker) and '+' or '', hold
	for i, other in ipairs(following) do
		local waiter = read_waiter(entries[i + 1])
		if waiter and waiter.channel == holder.channel then
			message = message .. ' ' .. prefix .. other
		elseif waiter then
			notify(waiter.channel, prefix .. other)
		end
	end
	notify(holder.channel, message)
end

-- Notifies a waiter, and flags it until its next attempt rewrites its entry.
local function probe(hold, waiter)
	waiter.is_probed = true
	-- The server may be out of memory.
	redis.pcall('HSET', WAITERS, hold, format_waiter(waiter))
	notify(waiter.channel, hold)
end

-- Removes a waiter that seems dead. If it is alive, it rejoins at its position.
local function remove_waiter(hold, waiter)
	redis.call('ZREM', QUEUE, hold)
	delete_waiter(hold, waiter.owner)
	notify(waiter.channel, hold)
end

-- Handles a turn that a waiter with this channel has missed. Either its process is frozen, or only that call is not
-- being polled. So the process's other waiters are probed, and keep their places. Those that are still flagged at its
-- next missed turn have been silent for a claim window, and are removed together. `attempting` is known to be alive.
local function missed_turn(channel, attempting)
	local fields = redis.call('HGETALL', WAITERS)
	for i = 1, #fields, 2 do
		local hold, waiter = fields[i], read_waiter(fields[i + 1])
		if waiter and waiter.channel == channel and hold ~= attempting then
			if waiter.is_probed then
				remove_waiter(hold, waiter)
			else
				probe(hold, waiter)
			end
		end
	end
end

-- Records that the holder has requested its lease, so that an expiry of `claim` is no missed turn.
local function took_turn(claim)
	if claim.mark == '+' then
		redis.call('HDEL', WAITERS, 'offered')
	end
end

-- Grants a free lock to the first live waiter for the claim window, and notifies that waiter to request the full
-- lease. Without waiters or a valid token, the lock stays free.
--
-- `last_token` is nil if the last grant has expired, which may be a missed turn. If `attempting` is the first waiter, it is
-- only removed from the queue, because the running script grants it the lock. Returns the first live waiter's hold, or nil.
local function hand_over(last_token, attempting)
	local offered = not last_token and redis.call('HGET', WAITERS, 'offered')
	if offered then
		missed_turn(offered, attempting)
	end
	while true do
		local hold = redis.call('ZPOPMIN', QUEUE)[1]
		if not hold then
			redis.call('DEL', CLAIM)
			redis.call('HDEL', WAITERS, 'offered')
			return nil
		end
		local following = redis.call('ZRANGE', QUEUE, 0, 1)
		local entries = redis.call('HMGET', WAITERS, hold, unpack(following))
		local waiter = read_waiter(entries[1])
		if waiter then
			delete_waiter(hold, waiter.owner, 'offered')
			if hold == attempting then
				return hold
			end
			-- Checked before the grant, so that one release creates at most one holder.
			local channel = waiter.channel
			if channel == '-' or channel == own_channel or has_subscriber(channel) ~= false then
				local now = read_clock()
				local token = next_token(redis.pcall('GET', TOKEN), now)
				if last_token then
					-- The token key may have expired during the last grant, or exceed its token after `set_token`.
					token = next_token(last_token, token or now)
				end
				local claim = { owner = waiter.owner, holds = hold, token = token, since = now, asker = waiter.asker }
				if not token or grant(claim, WINDOW, #following > 0).err then
					-- The server is out of memory, or the token key is foreign. The lock is released anyway.
					redis.call('DEL', CLAIM)
				elseif #following > 0 then
					redis.pcall('HSET', WAITERS, 'offered', channel)
				end
				notify_handover(hold, waiter, following, entries)
				notify_owner(waiter.owner)
				return hold
			end
			-- The waiter may be subscribed on another server, which forwards this. It then rejoins at its position.
			notify(channel, hold)
		end
	end
end
