-- The general path for joining a group. Needs lib/group.lua. acquire_shared.lua defines the fields of `request`.

-- Returns the reply for a refusal.
local function refuse_member(request, claim)
	return claim and claim.owner ~= request.owner and 2 or 0
end

-- Stores a new grant for the group, with the request's owner as its first member. Returns the claim, or nil and an
-- error reply.
local function grant_to_group(request, since, founder_asker, lease, has_waiters)
	local token, refusal = next_token(redis.call('GET', TOKEN), request.new_token or now)
	if not token then
		return nil, refusal
	end
	local set = grant(group_claim(request.owner, token, since, founder_asker), lease, has_waiters)
	if set.err then
		return nil, set
	end
	return read_claim(redis.call('GET', CLAIM))
end

-- Removes the first waiter if its process is gone, or if it has ignored a notification for the claim window. A group
-- may last forever, so that waiter would block all others. Returns whether it was removed.
local function remove_dead_first_waiter(hold)
	local first = redis.call('ZRANGE', QUEUE, 0, 0)[1]
	if not first or first == hold then
		return false
	end
	local waiter = read_waiter(redis.call('HGET', WAITERS, first))
	local probed, probed_at = read_probe(redis.call('HGET', MEMBERS, 'told'))
	local is_overdue = probed == first and time - probed_at >= tonumber(WINDOW)
	if not waiter then
		redis.call('ZREM', QUEUE, first)
		delete_waiter(first, '')
		return true
	end
	local has_missed_turn = is_overdue and waiter.is_probed
	-- A waiter without a subscriber may be subscribed on another server.
	if has_missed_turn or has_subscriber(waiter.channel) == false and waiter.channel ~= '-' then
		remove_waiter(first, waiter)
		if has_missed_turn then
			missed_turn(waiter.channel, hold)
		end
		return true
	end
	if probed ~= first or is_overdue then
		redis.call('HSET', MEMBERS, 'told', format_probe(first, time))
		probe(first, waiter)
	end
	return false
end

-- Grants, renews or refuses a request, and returns the reply.
local function join(request)
	local owner, hold, ttl, asker = request.owner, request.hold, request.ttl, request.asker
	local permits, limit, renews = request.permits, request.limit, request.action == 'renew'
	local claim, refusal = live_claim()
	if refusal then
		return refusal
	end

	if claim and claim.owner == owner then
		if renews and not has_hold(claim, hold) or permits == ALL and not renews then
			return refuse_member(request, claim)
		elseif permits == ALL then
			-- The group has become an exclusive grant since the caller saw it.
			redis.call('PEXPIRE', CLAIM, digits(math.max(redis.call('PTTL', CLAIM), ttl)))
			return { 1, claim.token, owner, hold_count(claim), claim.reason }
		end
		claim = convert_to_group(claim)
		took_turn(claim)
	elseif not claim then
		if permits == ALL or renews or redis.call('EXISTS', QUEUE) == 1 then
			return refuse_member(request, claim)
		end
		claim, refusal = grant_to_group(request, now, asker, ttl, false)
		if refusal then
			return refusal
		end
		redis.call('DEL', MEMBERS, LEASES)
		redis.call('HSET', MEMBERS, 'token', claim.token, 'used', 0)
	else
		-- `live_claim` may have cleared the mark.
		claim = read_claim(redis.call('GET', CLAIM))
	end

	if not is_group(claim) then
		return refuse_member(request, claim)
	end
	local member = load_member(owner)
	local mode_before = member and member.holds[hold]
	-- A shared hold does not satisfy an exclusive request.
	local is_held = mode_before and (permits < ALL or mode_before.permits == ALL)
	if renews and not is_held then
		return member and 0 or 2
	end

	-- If a dead waiter is removed, those behind it still need a notification.
	local has_removed_waiter = false
	if not is_held and not (member and member.permits >= permits) then
		local needed, max_permits = effective_mode(permits, limit)
		while (permits_ahead(hold, member) or ALL) + needed > max_permits do
			if not remove_dead_first_waiter(hold) then
				if has_removed_waiter then
					notify_admissible(1)
				end
				return refuse_member(request, claim)
			end
			has_removed_waiter = true
		end
	end

	-- An upgrade gets a new token, so that a former member cannot write with the same one.
	local permits_before = member and member.permits
	local is_upgrade = member and permits == ALL and permits_before < ALL
	if is_upgrade then
		local lease = math.max(redis.call('PTTL', CLAIM), 1)
		claim, refusal = grant_to_group(request, claim.since, claim.asker, lease, claim.mark == '+')
		if refusal then
			return refusal
		end
		redis.call('HSET', MEMBERS, 'token', claim.token)
		redis.call('HDEL', MEMBERS, 'request:' .. owner)
	elseif request.given_token and is_held and is_less(claim.token, request.given_token) then
		set_token(claim, request.given_token)
		redis.call('HSET', MEMBERS, 'token', claim.token)
	end

	if not member and claim.reason then
		-- The release request is older than this member.
		redis.call('HSET', MEMBERS, 'request:' .. owner, '')
	end
	member = member or new_member(now, asker)
	if not mode_before or permits == ALL or permits <= mode_before.permits then
		member.holds[hold] = { permits = permits, limit = limit }
	end
	if permits == ALL and has_shared_hold(member) then
		local leases = write_leases_of(member, redis.call('HGET', MEMBERS, 'writes'))
		-- An existing hold was promised the member's lease, which must not be shortened. ZADD reads it, because existing
		-- ACL rules do not allow ZSCORE.
		local promised = mode_before and (leases[hold] or tonumber(redis.call('ZADD', LEASES, 'XX', 'INCR', 0, owner)))
		leases[hold] = math.max(promised or 0, time + ttl)
		store_write_leases(leases)
	end
	store_member(owner, member)
	redis.call('ZADD', LEASES, 'GT', digits(time + ttl), owner)

	local has_waited = not renews and redis.call('ZREM', QUEUE, hold) == 1
	if has_waited then
		delete_waiter(hold, owner)
	end
	if has_waited or has_removed_waiter or permits_before and permits_before ~= member.permits then
		notify_owner(owner)
		-- Later waiters were notified together with this one, except the one that has just reached the front.
		settle(claim, has_waited and not permits_before and not has_removed_waiter and FRONT or 1)
	else
		update_expiry()
	end
	return { 1, claim.token, claim.holds, member.count, request_for(owner, claim) }
end
