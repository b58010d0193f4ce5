-- Detects that the server has lost data since a waiter's last attempt, perhaps with a holder that is still working.
-- The lock then stays busy for one lease, as if that holder had crashed. It needs no other library.

-- `queued_since` and `seen` are as in acquire.lua.
local function cover_forgotten_lease(hold, queued_since, seen)
	if redis.call('EXISTS', KEYS[1]) == 1 then
		return
	end
	local value = redis.pcall('GET', KEYS[4])
	local last, mark = string.match(type(value) == 'string' and value or not value and '0' or '', '^(%d+)(%+?)$')
	if not last then
		-- The attempt reports the foreign value.
		return
	end
	local token, lease, held_until = string.match(seen, '^(%d+) (%d+) (%d+)$')
	local function is_before(other)
		return #last < #other or #last == #other and last < other
	end
	local time = redis.call('TIME')
	local now = time[1] .. string.rep('0', 6 - #time[2]) .. time[2]
	local left = math.floor((held_until - now) / 1000)

	-- Joining the queue marks the token, and only a later grant clears the mark.
	local has_lost_queue = mark == '' and is_before(queued_since) and not redis.call('ZRANK', KEYS[2], hold)
	-- The token is 0 if its key has expired during a long hold.
	local has_lost_grant = last ~= '0' and is_before(token)
	if not has_lost_queue and not has_lost_grant then
		-- The server may have lost renewals, unless it has granted the lock since. A release would have emptied the queue.
		if left <= 0 or last ~= token and last ~= '0' or not redis.call('ZRANK', KEYS[2], hold) then
			return
		end
		lease = string.format('%.0f', math.min(left, tonumber(lease)))
	end
	local nobody = string.rep('e', 32)
	redis.call('SET', KEYS[4], (is_before(token) and token or last) .. '+', 'PX', RETENTION)
	local claim = { '+' .. nobody, nobody, token, now, '00', 'unknown', 'lost by the server' }
	redis.call('SET', KEYS[1], table.concat(claim, '\n'), 'PX', lease)
end
