-- One attempt to join a group, or the renewal of a member. Follows lib/record.lua.
--
-- KEYS  as in lib/group.lua
-- ARGV  1 owner  2 hold  3 TTL, ms  4 asker  5 permits  6 their limit
--       7 "renew" if the hold must exist, "join", or "attempt" to continue with acquire/fast.lua after a refusal
--       8 the token with which other servers have granted the lock, or ""
--       9, 10, 11 for "attempt": the arguments 1, 4 and 5 of acquire/fast.lua
--
-- Replies
--   {1, token, first member, holds, reason}  granted or renewed; the reason is that of a release request
--   0, 2                                     refused; 2 if another owner has the lock
--   {0, …}                                   for "attempt": busy, as in acquire/fast.lua
--   DISTLOCK …                               a key has a foreign value
--
-- This part handles a new shared member of a lock without waiters or a release request.
local owner, hold, ttl, asker = ARGV[1], ARGV[2], tonumber(ARGV[3]), ARGV[4]
local permits, limit, action, channel = tonumber(ARGV[5]), tonumber(ARGV[6]), ARGV[7], ARGV[10]
local renews = action == 'renew'
given_token = ARGV[8] ~= '' and ARGV[8] or nil

if not renews and permits < ALL then
	local now, time = read_clock()
	local value = redis.call('GET', KEYS[1])
	local claim = read_claim(value)
	local entry, expiry = first_hold_entry(hold, permits, limit, now, asker), digits(time + ttl)
	if not value then
		local token = given_token or now
		if is_next_token(token, redis.call('GET', KEYS[4])) then
			redis.call('SET', KEYS[4], token, 'PX', RETENTION)
			redis.call('SET', KEYS[1], format_claim(group_claim(owner, token, now, asker)), 'PX', ARGV[3])
			redis.call('DEL', KEYS[5], KEYS[6])
			redis.call('HSET', KEYS[5], 'token', token, 'used', ARGV[5], owner, entry)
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
