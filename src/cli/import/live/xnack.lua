-- XNACK of Redis 8.8, in commands of Redis 7.0. The ids follow the four arguments below.
local key, group, mode, deliveries, force = KEYS[1], ARGV[1], ARGV[2], ARGV[3], ARGV[4]

local function release(id)
  if not id:find('-', 1, true) then id = id .. '-0' end
  local entry, count = redis.call('XPENDING', key, group, id, id, 1)[1], deliveries
  if not entry and force == '' then return end
  if count == '' and mode == 'FATAL' then
    count = '9223372036854775807'
  elseif count == '' then
    count = entry and entry[4] or 0
    if mode == 'SILENT' then count = math.max(count - 1, 0) end
    count = count < 2 ^ 53 and string.format('%.0f', count) or '9223372036854775807'
  end
  redis.call('XCLAIM', key, group, '', 0, id, 'TIME', 0, 'RETRYCOUNT', count, 'FORCE', 'JUSTID')
end

for i = 5, #ARGV do
  release(ARGV[i])
end
