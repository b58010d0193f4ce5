-- Returns the commands of the other scripts that the user may not run, as in an ACL rule. Changes nothing.
-- ARGV: the name of a lock's key.

-- Before Redis 7.0, a command can only be checked by running it.
if not redis.acl_check_cmd then
  return redis.pcall('TIME').err and '+time' or ''
end

-- The server also checks the number of arguments.
local commands = {
  { 'del', 0 }, { 'exists', 0 }, { 'get', 0 }, { 'getrange', 2 }, { 'hdel', 1 }, { 'hget', 1 }, { 'hgetall', 0 },
  { 'hmget', 1 }, { 'hset', 2 }, { 'hsetnx', 2 }, { 'pexpire', 1 }, { 'pttl', 0 }, { 'set', 1 }, { 'setrange', 2 },
  { 'zadd', 2 }, { 'zcard', 0 }, { 'zpopmin', 0 }, { 'zrange', 2 }, { 'zrank', 1 }, { 'zrem', 1 },
}
local denied = redis.acl_check_cmd('time') and {} or { '+time' }
for _, command in ipairs(commands) do
  if not redis.acl_check_cmd(command[1], ARGV[1], unpack({ '0', '0' }, 1, command[2])) then
    denied[#denied + 1] = '+' .. command[1]
  end
end
if #denied >= #commands then
  return 'any command on keys such as ' .. ARGV[1]
end
return table.concat(denied, ' ')
