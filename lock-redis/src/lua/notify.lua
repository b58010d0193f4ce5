-- Notifies the waiters that fit into the group, after one ahead of them has left the queue.
--
-- KEYS  as in lib/group.lua

--include lib/guarded.lua
return guarded(function()
	--include lib/record.lua
	--include lib/queue.lua
	--include lib/group.lua
	return notify_group()
end)
