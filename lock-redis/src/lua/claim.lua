-- Takes the full lease of a lock that a handover has reserved for this hold. Like a renewal, it creates nothing, so it
-- is harmless after the waiter has withdrawn. It is sent as text, so it does without lib/record.lua.
--
-- KEYS  1 claim
-- ARGV  1 "-OWNER\nHOLD\n"  2 TTL, ms
--
-- Replies with the token, or with nil if this is not the lock's only hold.
local value = redis.call('GET', KEYS[1])
if not value or string.sub(value, 2, 67) ~= string.sub(ARGV[1], 2) then
	return nil
end
-- Always a write, so that WAIT has something to wait for.
redis.call('PEXPIRE', KEYS[1], math.max(redis.call('PTTL', KEYS[1]), tonumber(ARGV[2])))
return string.match(value, '^%d+', 68)
