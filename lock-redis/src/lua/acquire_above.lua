-- One exclusive attempt for a lock that other servers have granted. It does not queue.
--
-- KEYS, ARGV 1 to 3 and the replies are as in acquire.lua.
-- ARGV  4 the token of the other servers, to which a grant that already has this hold is raised
--       5 the smallest token for a new grant

--include lib/begin_attempt.lua
local request = { id = ARGV[1], ttl = ARGV[2], asker = ARGV[3], given_token = ARGV[4], new_token = ARGV[5] }
local token = begin_attempt(request)
if token then
	return token
end
--include lib/record.lua
--include lib/queue.lua
--include lib/finish_attempt.lua
return finish_attempt(request)
