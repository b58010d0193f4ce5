-- Notifies the waiters that fit into the group, after one ahead of them has left the queue. Follows lib/group.lua.
--
-- KEYS  as in lib/group.lua
local claim, foreign = live_claim()
if foreign then
	return foreign
end
if is_group(claim) then
	notify_admissible(1)
end
return 1
