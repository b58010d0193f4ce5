-- One exclusive attempt, which may join the queue.
--
-- KEYS  1 claim  2 queue  3 waiters  4 token
-- ARGV  1 "-OWNER\nHOLD\n"  2 TTL, ms  3 asker
--       4 the waiter's channel, or "-" if it polls; missing if the request does not queue
--       5 when the waiter first joined the queue, in Unix µs, which restores its position if the server has skipped
--         or lost it; missing for a new request
--       6 "TOKEN LEASE UNTIL", what the waiter has seen of the holder: its token, how long its lease may be in ms, and
--         until when it may last if the server has changed since, in Unix µs, or else 0; missing on Redlock
--
-- Replies
--   token                                                 granted, with one hold
--   {1, token, holds}                                     granted
--   {0, claim, ms left, position, queued, now in µs, notified}
--                                                         busy; position is 0 outside the queue; notified is 1 if a
--                                                         release will notify the waiter, which otherwise must poll
--   DISTLOCK …                                            a key has a foreign value

--include lib/begin_attempt.lua
local request = { id = ARGV[1], ttl = ARGV[2], asker = ARGV[3], channel = ARGV[4], queued_since = ARGV[5] }
if ARGV[6] then
	--include lib/forgotten.lua
	cover_forgotten_lease(string.sub(request.id, 35, 66), request.queued_since, ARGV[6])
end
local token = begin_attempt(request)
if token then
	return token
end
--include lib/record.lua
--include lib/queue.lua
--include lib/finish_attempt.lua
return finish_attempt(request)
