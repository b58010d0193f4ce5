-- Calls `run`, which is a script about shared locks. Redis keeps what a script wrote before an error. Where the user
-- lacks the right to a command, a key that the script has just made could so stay forever.
local done, answer = pcall(run)
if done then
	return answer
end
local text = type(answer) == 'table' and answer.err or answer
if string.find(text, 'ACL failure') or string.find(text, 'NOPERM') or string.find(text, "can't run this command") then
	for _, key in ipairs(KEYS) do
		-- Only a limit lasts until it is removed.
		local left = string.find(key, ':limit$') and 0 or redis.pcall('PTTL', key)
		if (left == -1 or type(left) == 'table') and type(redis.pcall('PEXPIRE', key, RETENTION)) == 'table' then
			redis.pcall('DEL', key)
		end
	end
end
error(answer, 0)
