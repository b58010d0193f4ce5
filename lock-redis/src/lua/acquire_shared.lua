-- One attempt to join a group, or the renewal of a member.
--
-- KEYS  as in lib/group.lua
-- ARGV  1 owner  2 hold  3 TTL, ms  4 asker  5 permits  6 their limit
--       7 "renew" if the hold must exist, "join", "above" for a lock that other servers have granted, or "attempt" to
--         continue as in acquire.lua after a refusal
--       8, 9 for "above": the arguments 4 and 5 of acquire_above.lua
--       8 to 11 for "attempt": the arguments 1, 4, 5 and 6 of acquire.lua
--
-- Replies
--   {1, token, first member, holds, reason}  granted or renewed; the reason is that of a release request
--   0, 2                                     refused; 2 if another owner has the lock
--   {0, …}                                   for "attempt": busy, as in acquire.lua
--   DISTLOCK …                               a key has a foreign value

--include lib/guarded.lua
--include lib/record.lua

local function read_request()
	local request = {
		owner = ARGV[1],
		hold = ARGV[2],
		ttl = tonumber(ARGV[3]),
		asker = ARGV[4],
		permits = tonumber(ARGV[5]),
		limit = tonumber(ARGV[6]),
		action = ARGV[7],
	}
	if request.action == 'above' then
		request.given_token, request.new_token = ARGV[8], ARGV[9]
	elseif request.action == 'attempt' then
		request.id, request.channel, request.queued_since, request.seen = ARGV[8], ARGV[9], ARGV[10], ARGV[11]
	end
	return request
end

-- Fast path: adds a new member to a lock without waiters or a release request. Returns nil in every other case.
-- The claim's mark shows the waiters. Expired members still count against the limit, so the general path decides then.
local function join_uncontended(request)
	local owner, hold, ttl, asker = request.owner, request.hold, request.ttl, request.asker
	local permits, limit = request.permits, request.limit
	if request.action == 'renew' or permits >= ALL then
		return nil
	end
	local now, time = read_clock()
	local value = redis.call('GET', KEYS[1])
	local claim = read_claim(value)
	local entry, expiry = first_hold_entry(hold, permits, limit, now, asker), digits(time + ttl)
	if not value then
		local token = request.new_token or now
		if is_next_token(token, redis.call('GET', KEYS[4])) then
			redis.call('SET', KEYS[4], token, 'PX', RETENTION)
			redis.call('SET', KEYS[1], format_claim(group_claim(owner, token, now, asker)), 'PX', digits(ttl))
			redis.call('DEL', KEYS[5], KEYS[6])
			redis.call('HSET', KEYS[5], 'token', token, 'used', digits(permits), owner, entry)
			redis.call('ZADD', KEYS[6], expiry, owner)
			redis.call('PEXPIRE', KEYS[5], ttl + 1000)
			redis.call('PEXPIRE', KEYS[6], ttl + 1000)
			return { 1, token, owner, 1 }
		end
	elseif is_uncontended_group(claim) then
		local token, used, existing = unpack(redis.call('HMGET', KEYS[5], 'token', 'used', owner))
		if token == claim.token and not existing then
			local max_permits = tonumber(redis.call('GET', KEYS[7]) or limit)
			if used + math.min(permits, max_permits) <= max_permits then
				redis.call('HSET', KEYS[5], 'used', digits(used + permits), owner, entry)
				redis.call('ZADD', KEYS[6], expiry, owner)
				if redis.call('PTTL', KEYS[1]) < ttl then
					redis.call('PEXPIRE', KEYS[1], ttl)
					redis.call('PEXPIRE', KEYS[5], ttl + 1000)
					redis.call('PEXPIRE', KEYS[6], ttl + 1000)
				end
				return { 1, token, claim.holds, 1 }
			end
		end
	end
end

return guarded(function()
	local request = read_request()
	if request.seen then
		--include lib/forgotten.lua
		cover_forgotten_lease(request.hold, request.queued_since, request.seen)
	end
	local joined = join_uncontended(request)
	if joined then
		return joined
	end
	--include lib/queue.lua
	--include lib/group.lua
	--include lib/join.lua
	joined = join(request)
	if request.action ~= 'attempt' or type(joined) == 'table' then
		return joined
	end

	-- An exclusive attempt describes the holder and may queue the request. It runs in the same script, so no member
	-- can leave in between without notifying the new waiter.
	--include lib/begin_attempt.lua
	--include lib/finish_attempt.lua
	local exclusive = {
		id = request.id,
		ttl = digits(request.ttl),
		asker = request.asker,
		channel = request.channel,
		queued_since = request.queued_since,
		mode = format_mode(request.permits, request.limit),
	}
	local attempt = begin_attempt(exclusive) or finish_attempt(exclusive)
	local is_busy = type(attempt) == 'table' and attempt[1] == 0
	if type(attempt) == 'table' and attempt.err or is_busy and not request.queued_since then
		return attempt
	end
	-- Join again, to convert an exclusive grant to a group, or because the waiter may fit at its restored position.
	joined = join(request)
	return is_busy and type(joined) ~= 'table' and attempt or joined
end)
