-- Notifies the waiters that may enter, after one ahead of them has left the queue. Follows lib/group.lua.
--
-- KEYS  as lib/group.lua
local claim, foreign = current()
if foreign then
	return foreign
end
if is_group(claim) then
	tell_next(1)
end
return 1
