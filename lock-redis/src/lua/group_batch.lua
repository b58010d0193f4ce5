-- Many claims that leave or join shared locks at once, as long as these have no waiters or release requests.
--
-- KEYS  for each lock: claim, token, members, leases, limit
-- ARGV  for each lock: how many claims leave it, and how many join it;
--       then for each that leaves: owner, hold;
--       then for each that joins: owner, "HOLD:PERMITS:LIMIT\n", TTL in ms, asker; "" repeats the previous one's
--
-- Replies for each lock with {answers, token, first member}. The replies are a
-- digit for each claim, in their order:
--   1  done
--   0  nothing was done: this one has to be sent unbatched
--
-- What is known of a group is read once and written once, however many claims there are.
local call, pcall, KEYS, ARGV, unpack = redis.call, redis.pcall, KEYS, ARGV, unpack
local GROUP = string.rep('f', 32)
local clock = call('TIME')
local now = clock[1] .. string.rep('0', 6 - #clock[2]) .. clock[2]
local time = clock[1] * 1000 + math.floor(clock[2] / 1000)

local function digits(number)
	return string.format('%.0f', number)
end

local replies, next, ttl, asker = {}, 1, nil, nil
for key = 1, #KEYS, 5 do
	local CLAIM, TOKEN, MEMBERS, LEASES, LIMIT = unpack(KEYS, key, key + 4)
	local leaves, joins = tonumber(ARGV[next]), tonumber(ARGV[next + 1])
	local first_leave, first_join = next + 2, next + 2 + 2 * leaves
	next = first_join + 4 * joins

	-- The group: its token, its first member, the permits in use, and the entries of these owners.
	-- A key that holds something else must not end the script, which may have changed other locks.
	local value = pcall('GET', CLAIM)
	local token, founder, used
	local entries = {}
	if type(value) == 'string' and string.sub(value, 1, 33) == '-' .. GROUP then
		founder, token = string.match(value, '^.%x+\n(%x+)\n(%d+)\n%d+\n%d+\n[^\n]*\nshared$')
		local fields = { 'token', 'used' }
		for i = first_leave, first_join - 1, 2 do
			fields[#fields + 1] = ARGV[i]
		end
		for i = first_join, next - 1, 4 do
			fields[#fields + 1] = ARGV[i]
		end
		local found = call('HMGET', MEMBERS, unpack(fields))
		if token and found[1] == token then
			used = tonumber(found[2])
			for i = 3, #fields do
				entries[fields[i]] = found[i]
			end
		end
	elseif not value and joins > 0 then
		local last = pcall('GET', TOKEN)
		if not last or type(last) == 'string' and #last == #now and last < now and string.find(last, '^%d+$') then
			token, used = now, 0
		end
	end

	local answers, changed, longest = {}, {}, 0
	for i = first_leave, first_join - 1, 2 do
		local owner = ARGV[i]
		local permits = used and string.match(entries[owner] or '', '^' .. ARGV[i + 1] .. ':(%d+):%d+\n')
		if permits then
			used = used - permits
			entries[owner], changed[owner] = false, 0
		end
		answers[#answers + 1] = permits and '1' or '0'
	end
	local limit = used and joins > 0 and tonumber(call('GET', LIMIT) or '')
	for i = first_join, next - 1, 4 do
		local owner, hold = ARGV[i], ARGV[i + 1]
		ttl = ARGV[i + 2] ~= '' and tonumber(ARGV[i + 2]) or ttl
		asker = ARGV[i + 3] ~= '' and ARGV[i + 3] or asker
		local permits, most = string.match(hold, ':(%d+):(%d+)\n')
		permits, most = tonumber(permits), limit or tonumber(most)
		if used and not entries[owner] and used + math.min(permits, most) <= most then
			used = used + permits
			entries[owner], changed[owner] = hold .. now .. '\n' .. asker, time + ttl
			founder, longest = founder or owner, math.max(longest, ttl)
			answers[#answers + 1] = '1'
		else
			answers[#answers + 1] = '0'
		end
	end

	if longest > 0 and not value then
		call('SET', TOKEN, token, 'PX', RETENTION)
		local pid, host = string.match(asker, '^(%d+)\n([^\n]*)')
		local claim = '-' .. GROUP .. '\n' .. founder .. '\n' .. token .. '\n' .. now .. '\n' .. pid .. '\n' .. host
		call('SET', CLAIM, claim .. '\nshared', 'PX', digits(longest))
		call('DEL', MEMBERS, LEASES)
	end
	local fields, leases, gone = { 'token', token, 'used', digits(used or 0) }, {}, {}
	for owner, ends in pairs(changed) do
		if ends == 0 then
			gone[#gone + 1] = owner
		else
			fields[#fields + 1], fields[#fields + 2] = owner, entries[owner]
			leases[#leases + 1], leases[#leases + 2] = digits(ends), owner
		end
	end
	if #gone > 0 then
		call('HDEL', MEMBERS, unpack(gone))
		call('ZREM', LEASES, unpack(gone))
	end
	if #leases > 0 then
		call('ZADD', LEASES, unpack(leases))
	end
	if #gone + #leases > 0 then
		local last = call('ZRANGE', LEASES, -1, -1, 'WITHSCORES')[2]
		if last then
			-- The lock is held until the last lease ends. The other keys are not needed without the claim.
			local left = math.max(last - time, 1)
			call('HSET', MEMBERS, unpack(fields))
			call('PEXPIRE', CLAIM, digits(left))
			call('PEXPIRE', MEMBERS, digits(left + 1000))
			call('PEXPIRE', LEASES, digits(left + 1000))
		else
			call('DEL', CLAIM, MEMBERS, LEASES)
		end
	end
	replies[#replies + 1] = { table.concat(answers), token or '', founder or '' }
end
return replies
