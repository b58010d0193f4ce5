-- Sets a limit that replaces those of the claims. Follows lib/group.lua, and is followed by tell.lua.
--
-- KEYS  as lib/group.lua
-- ARGV  1 the limit; "" for none
if ARGV[1] == '' then
	redis.call('DEL', KEYS[7])
else
	redis.call('SET', KEYS[7], ARGV[1])
end
set_limit = tonumber(ARGV[1])
