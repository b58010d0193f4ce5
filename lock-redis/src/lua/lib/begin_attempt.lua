-- The first part of an exclusive attempt. It needs no other library, so it has its own copies of `format_claim` and
-- `is_next_token`.

-- Grants a free lock without waiters in two writes, and returns the token. In every other case, returns nil and adds
-- fields to `request` for `finish_attempt`. Waiters are detected by the "+" in the token key.
--
-- `request` has `id`, `ttl` and `asker`. It may have `channel` and `queued_since` as in acquire.lua, with the
-- `mode` of a shared waiter, or `given_token` and `new_token` as in acquire_above.lua.
local function begin_attempt(request)
	local time = redis.call('TIME')
	local now = #time[2] == 6 and time[1] .. time[2] or time[1] .. string.rep('0', 6 - #time[2]) .. time[2]
	now = request.given_token or now
	local token = request.new_token or now

	local claim = request.id .. token .. '\n' .. now .. '\n' .. request.asker
	local was_free = redis.call('SET', KEYS[1], claim, 'NX', 'PX', request.ttl)
	local last = was_free and redis.pcall('SET', KEYS[4], token, 'PX', RETENTION, 'GET')
	if was_free and (not last or type(last) == 'string' and #last == #token and last < token and string.find(last, '^%d+$')) then
		return token
	end
	request.now, request.new_token, request.was_free, request.last_token = now, token, was_free, last
end
