-- XDELEX, XACKDEL and XNACK of Redis 8, in commands of Redis 7.0. The ids follow the five arguments below.
local key, command, group, mode, deliveries, force = KEYS[1], ARGV[1], ARGV[2], ARGV[3], ARGV[4], ARGV[5]

-- The parts of an id do not fit into Lua's numbers.
local function sortable(id)
  local ms, seq = id:match('^0*(%d*)-?(%d*)$')
  return ('0'):rep(20 - #ms) .. ms .. ('0'):rep(20 - #seq) .. seq
end

local function pending(name, id)
  if not id:find('-', 1, true) then id = id .. '-0' end
  return redis.call('XPENDING', key, name, id, id, 1)[1]
end

local function release(id)
  local entry, count = pending(group, id), deliveries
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

local function delete(id, groups)
  for _, info in ipairs(groups) do
    local name, last = info[2], info[8]
    if mode == 'DELREF' then
      redis.call('XACK', key, name, id)
    elseif sortable(last) < sortable(id) or pending(name, id) then
      return
    end
  end
  redis.call('XDEL', key, id)
end

local groups = (mode == 'DELREF' or mode == 'ACKED') and redis.call('XINFO', 'GROUPS', key) or {}
for i = 6, #ARGV do
  if command == 'XNACK' then
    release(ARGV[i])
  elseif command == 'XDELEX' or redis.call('XACK', key, group, ARGV[i]) == 1 then
    delete(ARGV[i], groups)
  end
end
