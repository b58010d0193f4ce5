-- Sets or removes the limit override, and notifies the waiters that then fit.
--
-- KEYS  as in lib/group.lua
-- ARGV  1 the limit; "" for none

--include lib/guarded.lua
return guarded(function()
	--include lib/record.lua
	--include lib/queue.lua
	--include lib/group.lua
	if ARGV[1] == '' then
		redis.call('DEL', KEYS[7])
	else
		redis.call('SET', KEYS[7], ARGV[1])
	end
	limit_override = tonumber(ARGV[1])
	return notify_group()
end)
