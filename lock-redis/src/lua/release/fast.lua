-- Releases one exclusive hold, or removes a waiter from the queue.
--
-- KEYS  1 claim  2 queue  3 waiters  4 token
-- ARGV  1 "-OWNER\nHOLD\n"  2 the caller's channel; missing if it has no subscription
--
-- Replies
--   0, 1, …     released; the remaining hold count
--   -1          removed from the queue
--   -2          neither a live hold nor a waiter
--   {…, text}   the same, with a notification for the caller's channel
--   DISTLOCK …  the claim key has a foreign value
--
-- An uncontended release ends in this part: with waiters, the claim would begin with "+".
local id, value = ARGV[1], redis.call('GET', KEYS[1])
if value and string.sub(value, 1, 67) == id then
	redis.call('DEL', KEYS[1])
	return 0
end
