-- The end of acquire_shared: a request that `join` refuses goes to `attempt_exclusive`, which describes the holder and
-- may queue it. Both run in one script, so no member can leave in between without notifying the new waiter.
local joined = join()
if action ~= 'attempt' or type(joined) == 'table' then
	return joined
end
local attempt = attempt_exclusive({ ARGV[9], ARGV[3], asker, channel, ARGV[11] })
local is_busy = type(attempt) == 'table' and attempt[1] == 0
if type(attempt) == 'table' and attempt.err or is_busy and not ARGV[11] then
	return attempt
end
-- An exclusive grant becomes a group, and a waiter may fit at the earlier position that it has got back.
joined = join()
return is_busy and type(joined) ~= 'table' and attempt or joined
