-- A plain lock is a string with an expiry. The value that distlock writes is
-- `distlock:OWNER:TOKEN:SINCE:HOLD,HOLD,`, where SINCE is the start, in milliseconds, of the current run of
-- back-to-back grants. Any other value, of any type, belongs to another program and is never changed.
local value = redis.pcall('GET', KEYS[1])
if type(value) == 'table' then
  if not string.find(value.err, 'WRONGTYPE', 1, true) then
    return value
  end
  value = 'not a string'
end
local owner, token, since, holds = string.match(value or '', '^distlock:(%x+):(%d+):(%d+):([%x,]+)$')

local function count()
  return select(2, string.gsub(holds, ',', ''))
end

local function has(hold)
  return string.find(holds, hold .. ',', 1, true)
end

local function save(...)
  redis.call('SET', KEYS[1], table.concat({ 'distlock', owner, token, since, holds }, ':'), ...)
end

-- The owner, the token, the hold count (0 for another program) and the remaining lease. Another program's value
-- lets its reader release the lock, so only a hash of it is returned.
local function holder()
  local left = redis.call('PTTL', KEYS[1])
  if owner then
    return { owner, token, count(), left }
  end
  local hash = redis.sha1hex(value)
  return { string.sub(hash, 1, 32), tostring(tonumber(string.sub(hash, 1, 7), 16) + 1), 0, left }
end

