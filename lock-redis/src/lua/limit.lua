-- Sets or removes the limit override. Follows lib/group.lua, and is followed by notify.lua.
--
-- KEYS  as in lib/group.lua
-- ARGV  1 the limit; "" for none
if ARGV[1] == '' then
	redis.call('DEL', KEYS[7])
else
	redis.call('SET', KEYS[7], ARGV[1])
end
limit_override = tonumber(ARGV[1])
