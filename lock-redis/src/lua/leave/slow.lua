-- Ends one hold of a member, or all of them. Follows leave/fast.lua and lib/group.lua.
--
-- KEYS  as lib/group.lua
-- ARGV  1 owner  2 hold; "" for all  3 for all: when the member joined, in µs
--
-- Replies
--   0, 1, …     ended; the remaining hold count
--   -2          it has no such hold
--   DISTLOCK …  the claim was not written by distlock
local claim, foreign = current()
if foreign then
	return foreign
end
if claim and claim.owner == owner and hold ~= '' and has_hold(claim.holds, hold) then
	-- The group may have become a normal grant again since the caller looked.
	form_group(claim)
	claim = read_claim(redis.call('GET', CLAIM))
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
