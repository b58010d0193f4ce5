-- Force-releases the current grant with all its holds.
--
-- KEYS  1 claim  2 queue  3 waiters  4 token
-- ARGV  1 the token of the grant; "" for any
--
-- Replies
--   1           released
--   0           the lock is free, or its grant has another token
--   DISTLOCK …  the claim key has a foreign value

--include lib/record.lua
--include lib/queue.lua
local claim, foreign = read_claim(redis.call('GET', CLAIM))
if foreign then
	return foreign
end
if not claim or ARGV[1] ~= '' and ARGV[1] ~= claim.token then
	return 0
end
hand_over(claim.token)
return 1
