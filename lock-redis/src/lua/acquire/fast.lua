-- One exclusive attempt, which may join the queue.
--
-- KEYS  1 claim  2 queue  3 waiters  4 token
-- ARGV  1 "-OWNER\nHOLD\n"  2 TTL, ms  3 asker
--       4 the waiter's channel, or "-" if it polls; missing if the request does not queue
--       5 when the waiter first joined the queue, in Unix µs, which restores its position if the server has skipped
--         or lost it; missing for a new request
--
-- If other servers have already granted the lock, `given_token` is their token, and the request does not queue.
--
-- Replies
--   token                                                 granted, with one hold
--   {1, token, holds}                                     granted
--   {0, claim, ms left, position, queued, now in µs, notified}
--                                                         busy; position is 0 outside the queue; notified is 1 if a
--                                                         release will notify the waiter, which otherwise must poll
--   DISTLOCK …                                            a key has a foreign value
--
-- An uncontended attempt ends in this part, after two writes and before any function is defined. So it has its own
-- copies of `format_claim` and `is_next_token`. With waiters, the token key has a mark and fails the last test.
local time = redis.call('TIME')
local now = #time[2] == 6 and time[1] .. time[2] or time[1] .. string.rep('0', 6 - #time[2]) .. time[2]
now = given_token or now
local id, ttl, asker = ARGV[1], ARGV[2], ARGV[3]

local was_free = redis.call('SET', KEYS[1], id .. now .. '\n' .. now .. '\n' .. asker, 'NX', 'PX', ttl)
local last = was_free and redis.pcall('SET', KEYS[4], now, 'PX', RETENTION, 'GET')
if was_free and (not last or type(last) == 'string' and #last == #now and last < now and string.find(last, '^%d+$')) then
	return now
end
