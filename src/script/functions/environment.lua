-- Creates the globals of one library. Until `finish` is called they hold only what is needed to register functions, so loading
-- a library depends on nothing but its text. Afterwards they are those of scripts.

local globals, register = ...

local function refuse()
  error('Attempt to modify a readonly table', 2)
end

local function missing(_, name)
  error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
end

local function view(real)
  local metatable = { __index = setmetatable(real, { __index = missing }), __newindex = refuse, __metatable = false }
  return setmetatable({}, metatable), metatable
end

local api = { register_function = register }
for name in ('log LOG_DEBUG LOG_VERBOSE LOG_NOTICE LOG_WARNING REDIS_VERSION REDIS_VERSION_NUM'):gmatch('%S+') do
  api[name] = redis[name]
end
api = view(api)

-- Libraries that were written for Valkey say `server`.
local environment, metatable = view({ redis = api, server = api })

local function finish()
  metatable.__index = globals
end

return environment, finish
