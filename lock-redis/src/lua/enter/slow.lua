-- One attempt to hold a lock together with others, or a renewal of that. Follows enter/fast.lua and lib/group.lua.
--
-- KEYS  as lib/group.lua
-- ARGV  1 owner  2 hold  3 TTL, ms  4 asker  5 permits  6 their limit
--       7 "renew" when the hold has to be there, "queue" when the claim is going to wait
--       8 the token with which other servers have granted the lock, if they have
--
-- Replies
--   {1, token, first member, holds}          it holds the lock; and why it was asked to release it
--   0, 2                                     it does not: acquire/fast.lua decides, and queues it. To a
--                                            renewal it says whether another owner has the lock
--   DISTLOCK …                               a key holds something that is not ours
local permits, limit, renews = tonumber(ARGV[5]), tonumber(ARGV[6]), ARGV[7] == 'renew'

local claim, foreign = current()
if foreign then
	return foreign
end

local function refuse()
	if ARGV[7] == 'queue' and permits < ALL then
		redis.call('HSET', WAITERS, 'mode:' .. hold, ARGV[5] .. '/' .. ARGV[6])
		redis.call('PEXPIRE', WAITERS, RETENTION)
	end
	return claim and claim.owner ~= owner and 2 or 0
end

if claim and claim.owner == owner then
	if renews and not has_hold(claim.holds, hold) or permits == ALL and not renews then
		return refuse()
	elseif permits == ALL then
		-- The group has become a normal grant again since the caller looked.
		redis.call('PEXPIRE', CLAIM, digits(math.max(redis.call('PTTL', CLAIM), ttl)))
		return { 1, claim.token, owner, select(2, string.gsub(claim.holds, '%x+', '')), reason_of(claim) }
	end
	form_group(claim)
elseif not claim then
	if permits == ALL or renews or redis.call('EXISTS', QUEUE) == 1 then
		return refuse()
	end
	-- Free, without waiters.
	local now = micros()
	local token, refusal = next_token(redis.call('GET', TOKEN), given or now)
	if not token then
		return refusal
	end
	local pid, host = string.match(asker, '^(%d+)\n([^\n]*)')
	local set = grant(GROUP .. '\n' .. owner .. '\n', token, now, pid .. '\n' .. host .. '\nshared', ttl, false)
	if set.err then
		return set
	end
	redis.call('DEL', MEMBERS, LEASES)
	redis.call('HSET', MEMBERS, 'token', token, 'used', 0)
end

claim = read_claim(redis.call('GET', CLAIM))
if not is_group(claim) then
	return refuse()
end
local member = read_member(redis.call('HGET', MEMBERS, owner))
local its = member and member.holds[hold]
if its and permits == ALL and its[1] ~= ALL then
	its = nil -- an exclusive hold is only what was exclusive until now
end
if not its and renews then
	return member and 0 or 2
end

-- Whether the first waiter is gone, or was notified and has missed its claim window: a group may last forever, and
-- that waiter would block all others.
local function drop_dead_first()
	local first = redis.call('ZRANGE', QUEUE, 0, 0)[1]
	if not first or first == hold then
		return false
	end
	local its, channel, since, text = read_entry(redis.call('HGET', WAITERS, first) or '')
	local told, at = string.match(redis.call('HGET', MEMBERS, 'told') or '', '^(%x+) (%d+)$')
	local is_late = told == first and time - at >= tonumber(WINDOW)
	-- Each attempt writes the entry anew, without the zeros.
	local is_silent = text and string.sub(text, 1, 2) == '00'
	if not its or is_heard(channel) == false and channel ~= '-' or is_late and is_silent then
		redis.call('ZREM', QUEUE, first)
		forget(first, its or '')
		redis.call('HDEL', WAITERS, 'mode:' .. first)
		if its then
			-- It may listen elsewhere, and come back to its place.
			tell(channel, first)
		end
		return true
	end
	if told ~= first or is_late then
		redis.call('HSET', MEMBERS, 'told', first .. ' ' .. digits(time))
		redis.call('HSET', WAITERS, first, its .. '\n' .. channel .. '\n' .. since .. '\n00' .. text)
		tell(channel, first)
	end
	return false
end

-- Whether a dead waiter was removed. Those behind it have not been notified.
local dropped = false
if not its and not (member and member.permits >= permits) then
	local need, most = demand(permits, limit)
	while (in_use(hold, member) or ALL) + need > most do
		if not drop_dead_first() then
			if dropped then
				tell_next(1)
			end
			return refuse()
		end
		dropped = true
	end
end

local had = member and member.permits
-- No other hold relies on the token that this group has.
local is_only = its and member.count == 1 and redis.call('ZCARD', LEASES) == 1
if had and permits == ALL and had < ALL or given and is_only and is_less(claim.token, given) then
	-- Exclusive from now on: a member that was cut off from the group must not write under the same token.
	local token, refusal = next_token(redis.call('GET', TOKEN), given or micros())
	if not token then
		return refusal
	end
	local since, pid, host = string.match(claim.rest, '^\n%d+\n(%d+)\n(%d+)\n([^\n]*)')
	local left = redis.call('PTTL', CLAIM)
	local waited_for = claim.mark == '+'
	local text = pid .. '\n' .. host .. '\nshared'
	local set = grant(GROUP .. '\n' .. owner .. '\n', token, since, text, math.max(left, 1), waited_for)
	if set.err then
		return set
	end
	redis.call('HSET', MEMBERS, 'token', token)
	redis.call('HDEL', MEMBERS, 'request:' .. owner)
	claim = read_claim(redis.call('GET', CLAIM))
end
if not member and reason_of(claim) then
	-- The release request was made before it joined.
	redis.call('HSET', MEMBERS, 'request:' .. owner, '')
end
member = member or { holds = {}, count = 0, permits = 0, rest = '\n' .. micros() .. '\n' .. asker }
local before = member.holds[hold]
if not before or permits == ALL or permits <= before[1] then
	member.holds[hold] = { permits, limit }
end
if permits == ALL and has_shared_hold(member) then
	local leases = read_write_leases(member, redis.call('HGET', MEMBERS, 'writes'))
	-- An existing hold was promised the member's lease, which must not be shortened. ZADD reads it, as
	-- existing ACL rules do not allow ZSCORE.
	local promised = before and (leases[hold] or tonumber(redis.call('ZADD', LEASES, 'XX', 'INCR', 0, owner)))
	leases[hold] = math.max(promised or 0, time + ttl)
	store_write_leases(leases)
end
write_member(owner, member)
redis.call('ZADD', LEASES, 'GT', digits(time + ttl), owner)
local waited = not renews and redis.call('ZREM', QUEUE, hold) == 1
if waited then
	forget(hold, owner)
end
if not renews then
	redis.call('HDEL', WAITERS, 'mode:' .. hold)
end
if waited or dropped or had and had ~= member.permits then
	tell_owner(owner)
	-- Who waited behind it was told together with it, but for the one who is among the first hundred now.
	settle(claim, waited and not had and not dropped and 100 or 1)
else
	set_end()
end
return { 1, claim.token, claim.holds, member.count, request_to(owner, claim) }
