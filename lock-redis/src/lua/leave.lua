-- Ends one hold of a member, or all of them. Follows part.lua and group.lua.
--
-- KEYS  as group.lua
-- ARGV  1 owner  2 hold; "" for all  3 for all: when the member joined, in µs
--
-- Replies
--   0, 1, …     ended; so many holds are left
--   -2          it has no such hold in a group
--   DISTLOCK …  the claim was not written by distlock
local claim, foreign = current()
if foreign then
	return foreign
end
if not is_group(claim) then
	return -2
end
local member = read_member(redis.call('HGET', MEMBERS, owner))
if not member or hold ~= '' and not member.holds[hold] then
	return -2
end
if hold == '' then
	if string.match(member.rest, '^\n(%d+)') ~= ARGV[3] then
		return -2
	end
	member.holds = {}
else
	member.holds[hold] = nil
end
write_member(owner, member)
settle(claim, 1)
return member.count
