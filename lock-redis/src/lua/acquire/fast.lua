-- One attempt to take a lock, or to wait for it.
--
-- KEYS  1 claim  2 queue  3 waiters  4 token
-- ARGV  1 "-OWNER\nHOLD\n"  2 TTL, ms  3 asker
--       4 the channel of a claim that queues, or "-" if it has none; missing if it does not queue
--       5 when the waiter joined the queue, in µs since 1970, so that it gets its position back if the
--         server has skipped or forgotten it; missing for a new claim
--
-- For a lock that other servers have granted already, `given` is the token that they have used. The
-- claim then does not queue.
--
-- Replies
--   token                                              granted, with one hold
--   {1, token, holds}                                  granted
--   {0, claim, ms left, position, queued, now in µs, told}
--                                                      busy; the position is 0 if the claim is not in
--                                                      the queue; told is 1 if a release will notify
--                                                      it, otherwise it has to poll
--   DISTLOCK …                                         a key was not written by distlock
--
-- An uncontended attempt ends in this first part: two writes, no functions. The last token and the claim
-- are marked with a "+" while there may be waiters.
local time = redis.call('TIME')
local now = #time[2] == 6 and time[1] .. time[2] or time[1] .. string.rep('0', 6 - #time[2]) .. time[2]
now = given or now
local id, ttl, asker = ARGV[1], ARGV[2], ARGV[3]

local fresh = redis.call('SET', KEYS[1], id .. now .. '\n' .. now .. '\n' .. asker, 'NX', 'PX', ttl)
local last = fresh and redis.pcall('SET', KEYS[4], now, 'PX', RETENTION, 'GET')
if fresh and (not last or type(last) == 'string' and #last == #now and last < now and string.find(last, '^%d+$')) then
	return now
end
