-- Releases and attempts for many uncontended locks, as in release.lua and acquire.lua.
--
-- KEYS  for each release: claim; for each attempt: claim, token
-- ARGV  1 how many releases there are
--       then for each release: "-OWNER\nHOLD\n"
--       then for each attempt: "-OWNER\nHOLD\n", TTL in ms, asker; "" repeats the previous one's
--
-- Replies with a list, in the order of the items:
--   token   the attempt is granted, with one hold
--   1       released; the lock is free
--   0       nothing was done: this request must be sent unbatched
--
-- A release requires the claim to begin with exactly this hold and the mark for no waiters. An attempt requires a missing
-- claim, and a token key without that mark and below the clock.
--
-- Each argument costs time, so there are as few as possible. Releases come first, because a server that is out of
-- memory refuses a script at its first write, unless that write frees memory.

--include lib/record.lua
local call, pcall, KEYS, ARGV = redis.call, redis.pcall, KEYS, ARGV
local answers = {}
local releases = tonumber(ARGV[1])
for i = 1, releases do
	local answer = 0
	if pcall('GETRANGE', KEYS[i], '0', '66') == ARGV[i + 1] then
		call('DEL', KEYS[i])
		answer = 1
	end
	answers[i] = answer
end

local now = read_clock()
local ttl, rest
for i = 1, (#KEYS - releases) / 2 do
	local key, arg = releases + 2 * i - 1, releases + 3 * i - 1
	local claim, token = KEYS[key], KEYS[key + 1]
	if ARGV[arg + 1] ~= '' then
		ttl = ARGV[arg + 1]
	end
	if ARGV[arg + 2] ~= '' then
		rest = now .. '\n' .. now .. '\n' .. ARGV[arg + 2]
	end
	local answer = 0
	if call('SET', claim, ARGV[arg] .. rest, 'NX', 'PX', ttl) then
		local last = pcall('SET', token, now, 'PX', RETENTION, 'GET')
		if is_next_token(now, last) then
			answer = now
		else
			-- Undo: there are waiters, the clock was set back, or the token key has a foreign value.
			call('DEL', claim)
			if type(last) == 'string' then
				if read_token(last) then
					call('SET', token, last, 'PX', RETENTION)
				else
					call('SET', token, last)
				end
			end
		end
	end
	answers[releases + i] = answer
end
return answers
