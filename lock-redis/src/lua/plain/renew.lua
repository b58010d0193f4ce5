-- ARGV: owner, hold, TTL. Returns 1 if renewed, 0 if the hold is gone, and -1 if another owner has the lock.
if owner ~= ARGV[1] or not has(ARGV[2]) then
  return (value and owner ~= ARGV[1]) and -1 or 0
end
if redis.call('PTTL', KEYS[1]) < tonumber(ARGV[3]) then
  redis.call('PEXPIRE', KEYS[1], ARGV[3])
end
return 1
