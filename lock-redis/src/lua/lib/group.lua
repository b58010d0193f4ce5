-- The members of a shared lock, and who may join them. Needs lib/queue.lua.
--
-- A group holds the lock under a reserved owner, so the scripts for exclusive locks need not know about it.
--
-- KEYS  1 claim  2 queue  3 waiters  4 token  5 members  6 leases  7 limit
local MEMBERS, LEASES = KEYS[5], KEYS[6]

-- How many waiters at the front of the queue are considered for joining.
local FRONT = 100

local now, time = read_clock()

local limit_override = tonumber(redis.call('GET', KEYS[7]) or '')

-- The permits and the limit of a request, after the override.
local function effective_mode(permits, limit)
	if permits < ALL then
		limit = limit_override or limit
	end
	return math.min(permits, limit), limit
end

-- Iterates over the first `count` waiters, with their position, hold, permits and limit. Most callers stop early, so it
-- reads them in growing chunks.
local function front(count)
	local position, offset, holds, modes = 0, 0, {}, {}
	local text, permits, limit
	return function()
		if position == offset + #holds then
			offset = position
			holds = position < count and redis.call('ZRANGE', QUEUE, position, math.min(count, 4 * position + 4) - 1) or {}
			if #holds == 0 then
				return nil
			end
			local fields = {}
			for index, hold in ipairs(holds) do
				fields[index] = 'mode:' .. hold
			end
			modes = redis.call('HMGET', WAITERS, unpack(fields))
		end
		position = position + 1
		-- Neighbors usually have the same mode.
		if modes[position - offset] ~= text then
			text = modes[position - offset]
			permits, limit = effective_mode(read_mode(text))
		end
		return position, holds[position - offset], permits, limit
	end
end

local function used_permits()
	return tonumber(redis.call('HGET', MEMBERS, 'used') or 0)
end

local function load_member(owner)
	return read_member(redis.call('HGET', MEMBERS, owner))
end

-- Stores a member, or removes it if it has no holds, and updates the used permits.
local function store_member(owner, member)
	local permits_before = member.permits
	local entry = format_member(member)
	if member.count == 0 then
		redis.call('HDEL', MEMBERS, owner, 'request:' .. owner)
		redis.call('ZREM', LEASES, owner)
	else
		redis.call('HSET', MEMBERS, owner, entry)
	end
	if member.permits ~= permits_before then
		redis.call('HSET', MEMBERS, 'used', digits(used_permits() + member.permits - permits_before))
	end
end

-- Whether a claim belongs to a group whose members still exist.
local function is_group(claim)
	return claim and claim.owner == GROUP and redis.call('HGET', MEMBERS, 'token') == claim.token
end

-- Returns the reason of a member's release request. The reason in the claim key applies unless the member joined after
-- it was set.
local function request_for(owner, claim)
	local reason = claim.reason and (redis.call('HGET', MEMBERS, 'request:' .. owner) or claim.reason)
	return reason ~= '' and reason or nil
end

-- If no remaining member has the claim's release request, replaces it with a member's own or removes it.
local function update_request(claim)
	if not claim.reason then
		return
	end
	local owners, replacement = redis.call('ZRANGE', LEASES, 0, -1), nil
	for _, owner in ipairs(owners) do
		local reason = request_for(owner, claim)
		if reason == claim.reason then
			return
		end
		replacement = replacement or reason
	end
	for _, owner in ipairs(replacement and {} or owners) do
		redis.call('HDEL', MEMBERS, 'request:' .. owner)
	end
	claim.reason = replacement
	redis.call('SET', CLAIM, format_claim(claim), 'KEEPTTL')
end

-- Makes the claim expire with the last member's lease, and the group's keys a second later.
local function update_expiry()
	local last = redis.call('ZRANGE', LEASES, -1, -1, 'WITHSCORES')[2]
	local left = math.max(tonumber(last) - time, 1)
	redis.call('PEXPIRE', CLAIM, digits(left))
	redis.call('PEXPIRE', MEMBERS, digits(left + 1000))
	redis.call('PEXPIRE', LEASES, digits(left + 1000))
end

-- The permits of the other members and of all waiters ahead of `hold`; nil if one of those waiters does not fit.
local function permits_ahead(hold, member)
	local used = used_permits() - (member and member.permits or 0)
	local ahead = redis.call('ZRANK', QUEUE, hold) or redis.call('ZCARD', QUEUE)
	if ahead > FRONT then
		return nil
	end
	for _, _, permits, limit in front(ahead) do
		used = used + permits
		if used > limit then
			return nil
		end
	end
	return used
end

-- Notifies the waiters at the front of the queue that fit into the group, starting at position `from`.
-- With `freed`, it skips those that already fitted before so many permits were released. Each change that lets a waiter
-- fit must therefore notify it. Like `permits_ahead`, this counts a queued hold even if its entry is missing.
local function notify_admissible(from, freed)
	local length = redis.call('ZCARD', QUEUE)
	if length == 0 then
		-- Clear the mark, so that the next attempt skips the queue.
		redis.call('SETRANGE', CLAIM, 0, '-')
	end
	if length < from then
		return
	end
	local used, is_new = used_permits(), not freed
	for position, hold, permits, limit in front(FRONT) do
		-- The first waiter may be a member that wants more permits.
		local waiter = position == 1 and read_waiter(redis.call('HGET', WAITERS, hold))
		local member = waiter and load_member(waiter.owner)
		local needed = used + permits - (member and member.permits or 0)
		if needed > limit then
			return
		end
		used, is_new = used + permits, is_new or needed + freed > limit
		waiter = is_new and position >= from and (waiter or read_waiter(redis.call('HGET', WAITERS, hold)))
		if waiter then
			notify(waiter.channel, hold)
		end
	end
end

local function has_shared_hold(member)
	for _, mode in pairs(member.holds) do
		if mode.permits < ALL then
			return true
		end
	end
	return false
end

-- Returns the expiry of each of a member's exclusive holds, which renewing its shared holds does not extend. A hold is
-- listed once it is granted or renewed alongside a shared one. Until then it may belong to an older client, which would
-- not extend it.
local function write_leases_of(member, text)
	local leases = read_write_leases(text)
	for hold in pairs(leases) do
		if not member.holds[hold] or member.holds[hold].permits < ALL then
			leases[hold] = nil
		end
	end
	return leases
end

local function store_write_leases(leases)
	if next(leases) then
		redis.call('HSET', MEMBERS, 'writes', format_write_leases(leases))
	else
		redis.call('HDEL', MEMBERS, 'writes')
	end
end

-- Removes the exclusive holds whose own lease has expired. Their owner is the only member.
local function expire_writes()
	local text = redis.call('HGET', MEMBERS, 'writes')
	if not text then
		return
	end
	local owner = redis.call('ZRANGE', LEASES, 0, 0)[1]
	local member = load_member(owner)
	local leases = member and has_shared_hold(member) and write_leases_of(member, text) or {}
	local has_expired = false
	for hold, expiry in pairs(leases) do
		if expiry <= time then
			member.holds[hold], leases[hold], has_expired = nil, nil, true
		end
	end
	store_write_leases(leases)
	if has_expired then
		store_member(owner, member)
		notify_admissible(1)
	end
end

-- Removes expired members and exclusive holds, and returns the claim as `read_claim` does.
local function live_claim()
	local claim, foreign = read_claim(redis.call('GET', CLAIM))
	if not is_group(claim) then
		return claim, foreign
	end
	local expired = redis.call('ZRANGE', LEASES, '-inf', time, 'BYSCORE', 'LIMIT', 0, 100)
	for _, owner in ipairs(expired) do
		local member = load_member(owner) or new_member('', '')
		member.holds = {}
		store_member(owner, member)
	end
	if redis.call('EXISTS', LEASES) == 1 then
		if #expired > 0 then
			update_request(claim)
			notify_admissible(1)
		end
		expire_writes()
		return claim
	end
	redis.call('DEL', MEMBERS)
	hand_over(claim.token)
	return read_claim(redis.call('GET', CLAIM))
end

-- Converts an exclusive grant to a group whose only member has all its holds. Returns the new claim.
local function convert_to_group(claim)
	local member = new_member(claim.since, claim.asker)
	for hold in string.gmatch(claim.holds, '%x+') do
		member.holds[hold] = { permits = ALL, limit = ALL }
	end
	redis.call('DEL', MEMBERS, LEASES)
	redis.call('HSET', MEMBERS, 'token', claim.token, 'used', 0)
	store_member(claim.owner, member)
	redis.call('ZADD', LEASES, digits(time + redis.call('PTTL', CLAIM)), claim.owner)
	local group = group_claim(claim.owner, claim.token, claim.since, claim.asker)
	group.mark, group.reason = claim.mark, claim.reason
	redis.call('SET', CLAIM, format_claim(group), 'KEEPTTL')
	return group
end

-- Completes a change of the members. An empty group is handed over, and a sole exclusive member becomes an ordinary
-- holder. Otherwise the waiters that fit are notified; see `notify_admissible`.
local function settle(claim, from, freed)
	local owners = redis.call('ZRANGE', LEASES, 0, 1)
	if #owners == 0 then
		redis.call('DEL', MEMBERS, LEASES)
		hand_over(claim.token)
		return
	end
	update_expiry()
	update_request(claim)
	local member = #owners == 1 and load_member(owners[1])
	if not member or has_shared_hold(member) then
		notify_admissible(from, freed)
		return
	end
	local holds = {}
	for hold in pairs(member.holds) do
		holds[#holds + 1] = hold
	end
	local exclusive = {
		mark = claim.mark,
		owner = owners[1],
		holds = table.concat(holds, ','),
		token = claim.token,
		since = member.since,
		asker = member.asker,
		reason = claim.reason,
	}
	redis.call('SET', CLAIM, format_claim(exclusive), 'KEEPTTL')
	redis.call('DEL', MEMBERS, LEASES)
end

-- Notifies the waiters that fit into the group, if the lock has one. Returns 1 or an error reply.
local function notify_group()
	local claim, foreign = live_claim()
	if foreign then
		return foreign
	end
	if is_group(claim) then
		notify_admissible(1)
	end
	return 1
end
