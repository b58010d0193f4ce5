-- ARGV: the token, or an empty string for any. Returns 1 if a grant was released, and -1 for another program's.
if value and not owner then
  return -1
end
if not value or (ARGV[1] ~= '' and ARGV[1] ~= token) then
  return 0
end
return redis.call('DEL', KEYS[1])
