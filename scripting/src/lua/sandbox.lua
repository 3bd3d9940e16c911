-- Builds the global environment of scripts. Runs once in each interpreter, before any script.
--
-- This file only selects the functions that scripts can access. Memory safety, read-only tables and all
-- limits are enforced in Rust and in the patches to Lua's C code (`build/edits.rs`).
--
-- `host` holds the functions written in Rust (`src/host.rs`). Two helpers are written in C (`native/gyre.c`):
-- `freeze(t)` makes the table `t` permanently read-only, and `overwrite(t, key, value)` sets a field even if
-- `t` is frozen.

local host = ...

local error, type, select, next, ipairs, tostring = error, type, select, next, ipairs, tostring
local pcall, xpcall, setmetatable, concat, string = pcall, xpcall, setmetatable, table.concat, string
local freeze, overwrite, raise = freeze, overwrite, host.raise

local function raise_missing_global(_, name)
  raise("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'")
end

-- In a table with this metatable, reading a field that does not exist raises an error.
local strict_metatable = freeze({ __index = raise_missing_global })

-- `globals` is the `_G` of running scripts and functions. `load_time_globals` holds the few globals that a
-- function library (the code passed to `FUNCTION LOAD`) can access while it is being loaded.
local globals, load_time_globals = setmetatable({}, strict_metatable), setmetatable({}, strict_metatable)

-- The environment of function libraries is the empty table `library_globals`. Its metatable forwards every
-- lookup to `load_time_globals` while a library is being loaded, and to `globals` at all other times. Scripts
-- cannot obtain a reference to this environment or to its metatable.
local library_metatable = { __index = globals }
local library_globals = freeze(setmetatable({}, library_metatable))

local no_metamethods = freeze({})

local function read_only(object)
  return freeze(setmetatable(object, no_metamethods))
end

-- Raises an error table (`{err = message}`), which the client receives as an error reply.
local function raise_error_reply(text)
  error({ err = "ERR " .. text })
end

---------------------------------------------------------------------------------------------------- basic functions

-- The following list of Lua's basic functions omits all those that access files. It also omits `getfenv`,
-- `setfenv` and `newproxy`, with which a script could affect other users' scripts (CVE-2025-46818) or
-- manipulate the garbage collector (CVE-2024-46981).
for _, name in ipairs({
  "_VERSION", "assert", "error", "getmetatable", "ipairs", "next", "pairs", "rawequal", "rawget", "rawset", "select",
  "setmetatable", "tonumber", "tostring", "type", "unpack", "xpcall",
}) do
  globals[name] = _G[name]
end

globals._G = globals

local function check_argument_type(expected_type, value, position, function_name)
  if type(value) ~= expected_type then
    local problem = expected_type .. " expected, got " .. type(value)
    raise("bad argument #" .. position .. " to '" .. function_name .. "' (" .. problem .. ")")
  end
end

-- This replacement for Lua's `collectgarbage` does nothing and always reports zero. A script may be retried
-- on another node, so its behavior must not depend on how much memory the interpreter uses.
function globals.collectgarbage()
  return 0
end

globals.gcinfo = globals.collectgarbage

-- If `raised` is an error table (`{err = message}`), returns its message, which is what `pcall` returns in
-- Redis. Returns any other value unchanged.
local function message_or_value(raised)
  if type(raised) == "table" then
    local text = raised.err
    if type(text) == "string" or type(text) == "number" then
      return text
    end
  end
  return raised
end

-- Converts the results of Lua's own `pcall` to the results that `pcall` has in Redis.
local function pcall_results(ok, ...)
  if ok then
    return true, ...
  end
  return false, message_or_value((...))
end

function globals.pcall(...)
  return pcall_results(pcall(...))
end

local compile = host.compile

-- `compile` gives the loaded code the same chunk name (the source name in error messages) as the running
-- script. With any other chunk name, errors in the loaded code would be reported without its line numbers.
function globals.loadstring(text)
  if type(text) ~= "number" then
    check_argument_type("string", text, 1, "loadstring")
  end
  return compile(text)
end

function globals.load(reader)
  check_argument_type("function", reader, 1, "load")
  local pieces, length = {}, 0
  while true do
    local ok, piece = pcall(reader)
    if not ok then
      return nil, piece
    elseif piece == nil or piece == "" then
      return compile(concat(pieces))
    elseif type(piece) ~= "string" then
      return nil, "reader function must return a string"
    end
    pieces[#pieces + 1], length = piece, length + #piece
    if length > host.TEXT_BYTES_MAX then
      return nil, "script too large"
    end
  end
end

-------------------------------------------------------------------------------------------------- standard libraries

math.random, math.randomseed = host.math.random, host.math.randomseed

-- All scripts share the metatable of strings. If it were writable, one script could change how strings behave
-- in the scripts of other users (CVE-2025-46818).
freeze(getmetatable(""))

local function new_cjson()
  local library = host.new_cjson()
  library.new = new_cjson
  return library
end

host.cjson.new = new_cjson

globals.string = read_only(string)
globals.table = read_only(table)
globals.math = read_only(math)
globals.coroutine = read_only(coroutine)
globals.os = read_only({ clock = host.clock })
globals.bit = read_only(host.bit)
globals.struct = read_only(host.struct)
globals.cjson = read_only(host.cjson)
globals.cmsgpack = read_only(host.cmsgpack)
globals.redis = read_only(host.redis)
globals.server = globals.redis

-------------------------------------------------------------------------------------------------- function libraries

-- While a library is being loaded, this is a table of the functions that the library has registered so far,
-- by name. At all other times, it is nil.
local registered_functions

-- Parses the table in `redis.register_function{function_name = ..., callback = ...}`. The table's keys are
-- case-insensitive, as in Redis.
local function parse_named_arguments(options)
  if type(options) ~= "table" then
    raise_error_reply("calling redis.register_function with a single argument is only applicable to Lua table (representing named arguments).")
  end
  local name, callback, description, flags = nil, nil, nil, {}
  for key, value in next, options do
    local is_text = type(value) == "string" or type(value) == "number"
    if type(key) ~= "string" and type(key) ~= "number" then
      raise_error_reply("named argument key given to redis.register_function is not a string")
    end
    key = string.lower(key)
    if key == "function_name" then
      name = is_text and tostring(value) or raise_error_reply("function_name argument given to redis.register_function must be a string")
    elseif key == "description" then
      description = is_text and tostring(value) or raise_error_reply("description argument given to redis.register_function must be a string")
    elseif key == "callback" then
      callback = type(value) == "function" and value or raise_error_reply("callback argument given to redis.register_function must be a function")
    elseif key == "flags" then
      if type(value) ~= "table" then
        raise_error_reply("flags argument to redis.register_function must be a table representing function flags")
      end
      for _, flag in ipairs(value) do
        if type(flag) ~= "string" or not host.is_flag(string.lower(flag)) then
          raise_error_reply("unknown flag given")
        end
        flags[string.lower(flag)] = true
      end
    else
      raise_error_reply("unknown argument given to redis.register_function")
    end
  end
  if not name then
    raise_error_reply("redis.register_function must get a function name argument")
  elseif not callback then
    raise_error_reply("redis.register_function must get a callback argument")
  end
  return name, callback, description, flags
end

-- Implements `redis.register_function`.
local function register_function(...)
  local count = select("#", ...)
  local name, callback, description, flags = ...
  if not registered_functions then
    raise_error_reply("redis.register_function can only be called on FUNCTION LOAD command")
  elseif count < 1 or count > 2 then
    raise_error_reply("wrong number of arguments to redis.register_function")
  elseif count == 1 then
    name, callback, description, flags = parse_named_arguments(name)
  elseif type(name) ~= "string" and type(name) ~= "number" then
    raise_error_reply("first argument to redis.register_function must be a string")
  elseif type(callback) ~= "function" then
    raise_error_reply("second argument to redis.register_function must be a function")
  end
  name = tostring(name)
  if name == "" or string.find(name, "[^%w_]") then
    -- Redis's message also says "Library names", although the name is that of a function.
    raise_error_reply("Library names can only contain letters, numbers, or underscores(_) and must be at least one character long")
  elseif registered_functions[name] then
    raise_error_reply("Function already exists in the library")
  end
  registered_functions[name] = { callback = callback, description = description, flags = flags or {} }
end

-- The `redis` table that a library can access while it is being loaded. It has `register_function`, `log`,
-- and all constants except `REPL_*`.
local load_time_redis = { register_function = register_function, log = host.redis.log }
for name, value in next, host.redis do
  if type(value) ~= "function" then
    load_time_redis[name] = string.sub(name, 1, 5) ~= "REPL_" and value or nil
  end
end
load_time_globals.redis = freeze(setmetatable(load_time_redis, strict_metatable))
load_time_globals.server = load_time_globals.redis

freeze(globals)

------------------------------------------------------------------------------------------------------------- running

-- The error handler for `xpcall`. Converts an error to an error table that includes the source location.
local function add_location(raised)
  local source, line = host.location()
  if type(raised) ~= "table" then
    return { err = "ERR " .. tostring(raised), source = source, line = line }
  end
  return { err = raised.err, source = source or raised.source, line = line or raised.line }
end

-- Clears the state of the previous script, which may have been stopped at any point, and sets `KEYS` and
-- `ARGV` for the next script.
local function reset(keys, arguments)
  library_metatable.__index, registered_functions = globals, nil
  overwrite(globals, "KEYS", keys)
  overwrite(globals, "ARGV", arguments)
end

-- Runs a script. `xpcall` is called as a tail call, so that no function of this file is on the call stack
-- while the script runs.
local function run_script(script, keys, arguments)
  reset(keys, arguments)
  return xpcall(script, add_location)
end

-- Runs the code of a library. Returns `true` and the functions that the code has registered, or `false` and
-- the error that the code has raised.
local function load_library(code)
  reset()
  local functions = {}
  library_metatable.__index, registered_functions = load_time_globals, functions
  local ok, raised = pcall(code)
  library_metatable.__index, registered_functions = globals, nil
  return ok, ok and functions or raised
end

-- Runs one function of a library. The library's code runs again first, so no state survives between calls.
local function run_function(code, name, keys, arguments)
  local ok, functions_or_error = load_library(code)
  if not ok then
    return false, add_location(functions_or_error)
  end
  local registration = functions_or_error[name]
  if not registration then
    return false, { err = "ERR Function not found" }
  end
  local callback = registration.callback
  return xpcall(function()
    return callback(keys, arguments)
  end, add_location)
end

return {
  globals = globals, library_globals = library_globals,
  run_script = run_script, load_library = load_library, run_function = run_function, reset = reset,
}
