-- What scripts see as their globals: made once for a state of Lua, from its own functions and those in Rust, which `native` holds.
-- All scripts share it, so none can write to it: what they see of each table is an empty one that looks into the real one.
-- Answers the real globals, which KEYS and ARGV are put into, and the scripts' view of them. A script that assigns to no global runs
-- in the real ones (bytecode.rs), so nothing here may hand out a function's environment.

local native = ...
local error, next, tostring, type, byte = error, next, tostring, type, string.byte
local raw_pcall, raw_set, set_metatable, load_text, concat = pcall, rawset, setmetatable, loadstring, table.concat

local views = native.views

local function refuse()
  error('Attempt to modify a readonly table', 2)
end

local function view(real)
  local seen = set_metatable({}, { __index = real, __newindex = refuse, __metatable = false })
  -- What `pairs` iterates with. The real table must not reach the script.
  views[seen] = function(_, key) return next(real, key) end
  return seen
end

local globals = {}
for name in ('assert error gcinfo getmetatable ipairs next rawequal rawget select tonumber tostring type '
    .. 'unpack _VERSION'):gmatch('%S+') do
  globals[name] = _G[name]
end

-- Lua's own sort looks at the clock only if it calls a function to compare.
local raw_sort = table.sort

local function less(one, other)
  return one < other
end

local function sorted(is_done, failure)
  if not is_done then
    error((tostring(failure):gsub('^prelude:%d+: ', '')), 0)
  end
end

-- The time limit is checked only while Lua code runs. A callback may be a C function, and a sparse table of 30 keys can have a
-- length of 2^29.
local function interruptible(values, callback)
  if type(values) == 'table' and #values > 65536 and type(callback) == 'function' then
    return function(one, other)
      return callback(one, other)
    end
  end
  return callback
end

local foreachi = table.foreachi

function native.table.foreachi(values, visit)
  return foreachi(values, interruptible(values, visit))
end

function native.table.sort(values, order)
  if order == nil then
    return sorted(raw_pcall(raw_sort, values, less))
  end
  return raw_sort(values, interruptible(values, order))
end

for _, name in ipairs({ 'lower', 'reverse', 'upper' }) do
  local raw = string[name]
  native.string[name] = function(text)
    if type(text) == 'string' and #text > 4096 then
      native.step(#text / 16)
    end
    return raw(text)
  end
end

for _, name in ipairs({ 'concat', 'maxn' }) do
  local raw = table[name]
  native.table[name] = function(values, ...)
    native.step(100)
    return raw(values, ...)
  end
end

local seek = native.string.seek
native.string.seek = nil

function native.string.gmatch(text, pattern)
  local from = 0
  local function step(next, ...)
    from = next
    return ...
  end
  return function()
    if from then
      return step(seek(text, pattern, from))
    end
  end
end
native.string.gfind = native.string.gmatch

for _, name in ipairs({ 'string', 'table', 'math', 'coroutine' }) do
  for key, value in pairs(native[name] or {}) do
    _G[name][key] = value
  end
  globals[name] = view(_G[name])
end
for _, name in ipairs({ 'redis', 'cjson', 'cmsgpack', 'struct', 'bit' }) do
  globals[name] = native[name] and view(native[name])
end
-- Scripts that were written for Valkey say `server`.
globals.server = globals.redis
globals.os = view({ clock = native.clock })
globals._G = view(globals)
function native.cjson.new()
  return globals.cjson
end
globals.collectgarbage = native.collectgarbage
getmetatable('').__metatable = false

set_metatable(globals, {
  __index = function(_, name)
    error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
  end,
})

globals.pairs = native.pairs

function globals.rawset(table, key, value)
  if views[table] then
    error('Attempt to modify a readonly table', 0)
  end
  return raw_set(table, key, value)
end

function globals.setmetatable(table, metatable)
  if views[table] then
    error('Attempt to modify a readonly table', 0)
  end
  return set_metatable(table, metatable)
end

-- What a command failed with is caught as its text, as it was before errors were tables.
local function settled(is_done, ...)
  local failure = ...
  if not is_done and type(failure) == 'table' then
    local text = failure.err
    if type(text) == 'string' or type(text) == 'number' then
      return false, text
    end
  end
  return is_done, ...
end

function globals.pcall(...)
  return settled(raw_pcall(...))
end

-- Lua would call the handler where the error is, and while a script is stopped for its time nothing looks at the clock there.
local function handled(handler, is_done, ...)
  if is_done then
    return true, ...
  end
  local _, answer = raw_pcall(handler, (...))
  return false, answer
end

function globals.xpcall(run, handler)
  return handled(handler, raw_pcall(run))
end

local call = native.redis.call
native.redis.pcall = function(...)
  local is_done, reply = raw_pcall(call, ...)
  -- A command's error is a table. Anything else, such as "not enough memory", would pass for the command's reply.
  if not is_done and type(reply) ~= 'table' then
    error(reply, 0)
  end
  return reply
end

-- Compiled code could do anything to the process: what looks like it is read as text.
function globals.loadstring(text, name)
  if type(text) == 'string' then
    native.step(#text)
    if byte(text) == 27 then
      text, name = ' ' .. text, name or text
    end
  end
  return load_text(text, name)
end

function globals.load(read, name)
  local parts = {}
  repeat
    local part = read()
    parts[#parts + 1] = part
  until part == nil or part == ''
  return globals.loadstring(concat(parts), name or '=(load)')
end

return globals, globals._G
