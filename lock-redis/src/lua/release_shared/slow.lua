-- The rest of release_shared/fast.lua. Follows lib/group.lua.
local claim, foreign = live_claim()
if foreign then
	return foreign
end
if claim and claim.owner == owner and hold ~= '' and has_hold(claim, hold) then
	-- The group has become an exclusive grant since the caller saw it.
	claim = convert_to_group(claim)
end
if not is_group(claim) then
	return -2
end
local member = load_member(owner)
if member and member.holds[hold] then
	member.holds[hold] = nil
elseif member and hold == '' and member.since == ARGV[3] then
	member.holds = {}
else
	return -2
end
store_member(owner, member)
settle(claim, 1)
return member.count
