-- Functions for the scripts of shared locks. Follows lib/queue.lua.
--
-- A group holds the lock as an owner with a reserved id, so other scripts need not know it. In its claim,
-- the first member takes the place of the holds.
--
-- KEYS  1 claim  2 queue  3 waiters  4 token  5 members  6 leases  7 limit
local MEMBERS, LEASES = KEYS[5], KEYS[6]

local GROUP = string.rep('f', 32)

-- The permits of an exclusive hold: more than all others together.
local ALL = 1099511627776

local clock = redis.call('TIME')
-- In ms, like the scores of leases.
local time = clock[1] * 1000 + math.floor(clock[2] / 1000)

-- The limit that replaces those of the claims.
local set_limit = tonumber(redis.call('GET', KEYS[7]) or '')

-- The permits that a claim takes, and the limit for all permits.
local function demand(permits, limit)
	if permits < ALL then
		limit = set_limit or limit
	end
	return math.min(permits, limit), limit
end

local function digits(number)
	return string.format('%.0f', number)
end

-- A member of a group: its holds, each with permits and limit, and the largest number of permits.
local function read_member(entry)
	local holds, rest = string.match(entry or '', '^([^\n]*)(\n.*)$')
	if not holds then
		return nil
	end
	local member = { holds = {}, count = 0, permits = 0, rest = rest }
	for hold, permits, limit in string.gmatch(holds, '(%x+):(%d+):(%d+)') do
		member.holds[hold] = { tonumber(permits), tonumber(limit) }
		member.count = member.count + 1
		member.permits = math.max(member.permits, tonumber(permits))
	end
	return member
end

-- Writes a member and the number of permits in use; without holds, removes it from the group.
local function write_member(owner, member)
	local had, holds = member.permits, {}
	member.permits, member.count = 0, 0
	for hold, its in pairs(member.holds) do
		member.count = member.count + 1
		member.permits = math.max(member.permits, its[1])
		holds[member.count] = hold .. ':' .. digits(its[1]) .. ':' .. digits(its[2])
	end
	if member.count == 0 then
		redis.call('HDEL', MEMBERS, owner, 'request:' .. owner)
		redis.call('ZREM', LEASES, owner)
	else
		redis.call('HSET', MEMBERS, owner, table.concat(holds, ',') .. member.rest)
	end
	if member.permits ~= had then
		local used = tonumber(redis.call('HGET', MEMBERS, 'used') or 0)
		redis.call('HSET', MEMBERS, 'used', digits(used + member.permits - had))
	end
end

-- Whether a claim belongs to a group whose members still exist.
local function is_group(claim)
	return claim and claim.owner == GROUP and redis.call('HGET', MEMBERS, 'token') == claim.token
end

-- The release request in a claim, if it has one.
local function reason_of(claim)
	return string.match(claim.rest, '^\n%d+\n%d+\n%d+\n[^\n]*\n[^\n]*\n(.+)$')
end

-- The release request to a member. It is that of the claim, unless the member joined later.
local function request_to(owner, claim)
	local reason = reason_of(claim)
	reason = reason and redis.call('HGET', MEMBERS, 'request:' .. owner) or reason
	return reason ~= '' and reason or nil
end

-- After members have left: if no other has the claim's release request, replaces it with one that a member has, or
-- removes it.
local function update_request(claim)
	local reason = reason_of(claim)
	if not reason then
		return
	end
	local owners, other = redis.call('ZRANGE', LEASES, 0, -1), nil
	for _, owner in ipairs(owners) do
		local own = request_to(owner, claim)
		if own == reason then
			return
		end
		other = other or own
	end
	for _, owner in ipairs(other and {} or owners) do
		redis.call('HDEL', MEMBERS, 'request:' .. owner)
	end
	local function replaced(text)
		return string.sub(text, 1, -#reason - 2) .. (other and '\n' .. other or '')
	end
	claim.rest = replaced(claim.rest)
	redis.call('SET', CLAIM, replaced(redis.call('GET', CLAIM)), 'KEEPTTL')
end

-- The lock is held until the last lease of a member ends.
local function set_end()
	local last = redis.call('ZRANGE', LEASES, -1, -1, 'WITHSCORES')[2]
	local left = math.max(tonumber(last) - time, 1)
	redis.call('PEXPIRE', CLAIM, digits(left))
	-- The other keys are not needed without the claim.
	redis.call('PEXPIRE', MEMBERS, digits(left + 1000))
	redis.call('PEXPIRE', LEASES, digits(left + 1000))
end

-- The permits and the limit of a claim in the queue; without them, it is exclusive.
local function mode_of(hold)
	local permits, limit = string.match(redis.call('HGET', WAITERS, 'mode:' .. hold) or '', '^(%d+)/(%d+)$')
	return tonumber(permits) or ALL, tonumber(limit) or ALL
end

-- The permits in use by others, plus those of all waiters ahead of a hold; nil if one of these waiters has
-- no room itself.
local function in_use(hold, member)
	local used = tonumber(redis.call('HGET', MEMBERS, 'used') or 0) - (member and member.permits or 0)
	local ahead = redis.call('ZRANK', QUEUE, hold) or redis.call('ZCARD', QUEUE)
	if ahead > 100 then
		return nil
	end
	for _, other in ipairs(ahead > 0 and redis.call('ZRANGE', QUEUE, 0, ahead - 1) or {}) do
		local permits, limit = demand(mode_of(other))
		used = used + permits
		if used > limit then
			return nil
		end
	end
	return used
end

-- Notifies the waiters that may enter now, from a position on, among the first hundred.
local function tell_next(from)
	local waiting = redis.call('ZRANGE', QUEUE, 0, 99)
	if #waiting == 0 then
		-- So that the next attempt does not look for waiters.
		redis.call('SETRANGE', CLAIM, 0, '-')
	end
	local used = tonumber(redis.call('HGET', MEMBERS, 'used') or 0)
	for place, hold in ipairs(waiting) do
		local owner, channel = read_entry(redis.call('HGET', WAITERS, hold) or '')
		local permits, limit = demand(mode_of(hold))
		-- The first waiter may be a member that wants more permits.
		local member = place == 1 and owner and read_member(redis.call('HGET', MEMBERS, owner))
		if used + permits - (member and member.permits or 0) > limit then
			return
		end
		if owner then
			used = used + permits
			if place >= from then
				tell(channel, hold)
			end
		end
	end
end

local function has_shared_hold(member)
	for _, mode in pairs(member.holds) do
		if mode[1] < ALL then
			return true
		end
	end
	return false
end

-- When the exclusive holds of a member end, however long its shared ones are renewed. A hold is listed once it
-- enters or renews beside those. Until then it may belong to an older client, which would not extend its entry.
local function read_write_leases(member, text)
	local leases = {}
	for hold, ends in string.gmatch(text or '', '(%x+):(%d+)') do
		if member.holds[hold] and member.holds[hold][1] == ALL then
			leases[hold] = tonumber(ends)
		end
	end
	return leases
end

local function store_write_leases(leases)
	local items = {}
	for hold, ends in pairs(leases) do
		items[#items + 1] = hold .. ':' .. digits(ends)
	end
	if #items == 0 then
		redis.call('HDEL', MEMBERS, 'writes')
	else
		redis.call('HSET', MEMBERS, 'writes', table.concat(items, ','))
	end
end

-- Removes the exclusive holds whose own lease has ended. Their owner is the only member.
local function expire_writes()
	local text = redis.call('HGET', MEMBERS, 'writes')
	if not text then
		return
	end
	local owner = redis.call('ZRANGE', LEASES, 0, 0)[1]
	local member = read_member(redis.call('HGET', MEMBERS, owner))
	local leases = member and has_shared_hold(member) and read_write_leases(member, text) or {}
	local has_expired = false
	for hold, ends in pairs(leases) do
		if ends <= time then
			member.holds[hold], leases[hold], has_expired = nil, nil, true
		end
	end
	store_write_leases(leases)
	if has_expired then
		write_member(owner, member)
		tell_next(1)
	end
end

-- The claim as from read_claim, after removing the members and the exclusive holds whose lease has ended.
local function current()
	local claim, foreign = read_claim(redis.call('GET', CLAIM))
	if not is_group(claim) then
		return claim, foreign
	end
	local expired = redis.call('ZRANGE', LEASES, '-inf', time, 'BYSCORE', 'LIMIT', 0, 100)
	for _, owner in ipairs(expired) do
		local member = read_member(redis.call('HGET', MEMBERS, owner)) or { permits = 0 }
		member.holds = {}
		write_member(owner, member)
	end
	if redis.call('EXISTS', LEASES) == 1 then
		if #expired > 0 then
			update_request(claim)
		end
		expire_writes()
		return claim
	end
	redis.call('DEL', MEMBERS)
	hand_over(claim.token)
	return read_claim(redis.call('GET', CLAIM))
end

-- Turns the grant of a single owner into a group, with all its holds.
local function form_group(claim)
	local rest = string.gsub(claim.rest, '^\n%d+', '', 1)
	local since, asker, reason = string.match(rest, '^\n(%d+)\n(%d+\n[^\n]*\n[^\n]*)(.*)$')
	local member = { holds = {}, count = 0, permits = 0, rest = '\n' .. since .. '\n' .. asker }
	for hold in string.gmatch(claim.holds, '%x+') do
		member.holds[hold] = { ALL, ALL }
	end
	redis.call('DEL', MEMBERS, LEASES)
	redis.call('HSET', MEMBERS, 'token', claim.token, 'used', 0)
	write_member(claim.owner, member)
	redis.call('ZADD', LEASES, digits(time + redis.call('PTTL', CLAIM)), claim.owner)
	local pid, host = string.match(asker, '^(%d+)\n([^\n]*)')
	local value = claim.mark .. GROUP .. '\n' .. claim.owner .. '\n' .. claim.token .. '\n' .. since
	redis.call('SET', CLAIM, value .. '\n' .. pid .. '\n' .. host .. '\nshared' .. reason, 'KEEPTTL')
end

-- After a member has left, or has fewer permits. If only one exclusive owner is left, the group becomes a
-- normal grant again. Otherwise notifies the waiters that may enter now, from a position on.
local function settle(claim, from)
	local owners = redis.call('ZRANGE', LEASES, 0, 1)
	if #owners == 0 then
		redis.call('DEL', MEMBERS, LEASES)
		hand_over(claim.token)
		return
	end
	set_end()
	update_request(claim)
	if #owners == 1 then
		local member = read_member(redis.call('HGET', MEMBERS, owners[1]))
		local holds = {}
		for hold, its in pairs(member.holds) do
			holds[#holds + 1] = its[1] == ALL and hold or nil
		end
		if #holds == member.count then
			local since, asker = string.match(member.rest, '^\n(%d+)\n(.*)$')
			local reason = string.match(claim.rest, '^\n%d+\n%d+\n%d+\n[^\n]*\n[^\n]*(.*)$') or ''
			local value = claim.mark .. owners[1] .. '\n' .. table.concat(holds, ',') .. '\n' .. claim.token
			redis.call('SET', CLAIM, value .. '\n' .. since .. '\n' .. asker .. reason, 'KEEPTTL')
			redis.call('DEL', MEMBERS, LEASES)
			return
		end
	end
	tell_next(from)
end
