-- What scripts see. Runs once in each interpreter, before any script.
--
-- This file only selects and names what scripts get. Memory safety, read-only tables and all limits are enforced in C
-- (build/edits.rs) and in Rust. `host` has the functions written in Rust.

local host = ...

local error, type, select, next, ipairs, tostring = error, type, select, next, ipairs, tostring
local pcall, xpcall, setmetatable, concat, strings = pcall, xpcall, setmetatable, table.concat, string
local freeze, overwrite, raise = freeze, overwrite, host.raise

local function missing(_, name)
  raise("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'")
end

local strict = freeze({ __index = missing })

-- The `_G` of scripts and functions, and what the code of a library sees instead while it is loaded.
local globals, library = setmetatable({}, strict), setmetatable({}, strict)

-- The environment of libraries, which shows one of those two. No script can get hold of it.
local view = { __index = globals }
local library_globals = freeze(setmetatable({}, view))

local no_metamethods = freeze({})

local function sealing(of)
  return freeze(setmetatable(of, no_metamethods))
end

-- Raises `text` as an error reply.
local function fail(text)
  error({ err = "ERR " .. text })
end

---------------------------------------------------------------------------------------------------- basic functions

-- Not among them: getfenv, setfenv and newproxy (CVE-2025-46818, CVE-2024-46981), and all that reads or writes files.
for _, name in ipairs({
  "_VERSION", "assert", "error", "getmetatable", "ipairs", "next", "pairs", "rawequal", "rawget", "rawset", "select",
  "setmetatable", "tonumber", "tostring", "type", "unpack", "xpcall",
}) do
  globals[name] = _G[name]
end

globals._G = globals

local function expect(kind, value, position, name)
  if type(value) ~= kind then
    local given = type(value)
    raise("bad argument #" .. position .. " to '" .. name .. "' (" .. kind .. " expected, got " .. given .. ")")
  end
end

-- How much memory is used must not decide what a script does: it may be run again elsewhere.
function globals.collectgarbage()
  return 0
end

globals.gcinfo = globals.collectgarbage

-- Redis's `pcall` gives the text of errors that are tables.
local function text_of(problem)
  if type(problem) == "table" then
    local text = problem.err
    if type(text) == "string" or type(text) == "number" then
      return text
    end
  end
  return problem
end

local function caught(is_done, ...)
  if is_done then
    return true, ...
  end
  return false, text_of((...))
end

function globals.pcall(...)
  return caught(pcall(...))
end

local compile = host.compile

-- The chunk has the script's name, so that errors in it are reported with their line.
function globals.loadstring(text)
  if type(text) ~= "number" then
    expect("string", text, 1, "loadstring")
  end
  return compile(text)
end

function globals.load(reader)
  expect("function", reader, 1, "load")
  local pieces, length = {}, 0
  while true do
    local is_done, piece = pcall(reader)
    if not is_done then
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

----------------------------------------------------------------------------------------------------------- libraries

math.random, math.randomseed = host.math.random, host.math.randomseed

-- All scripts share the metatable of strings (CVE-2025-46818).
freeze(getmetatable(""))

local function new_cjson()
  local library = host.new_cjson()
  library.new = new_cjson
  return library
end

host.cjson.new = new_cjson

globals.string = sealing(strings)
globals.table = sealing(table)
globals.math = sealing(math)
globals.coroutine = sealing(coroutine)
globals.os = sealing({ clock = host.clock })
globals.bit = sealing(host.bit)
globals.struct = sealing(host.struct)
globals.cjson = sealing(host.cjson)
globals.cmsgpack = sealing(host.cmsgpack)
globals.redis = sealing(host.redis)
globals.server = globals.redis

----------------------------------------------------------------------------------------------------------- functions

local registered

-- Keys of named arguments are compared without case, as in Redis.
local function named_arguments(given)
  if type(given) ~= "table" then
    fail("calling redis.register_function with a single argument is only applicable to Lua table (representing named arguments).")
  end
  local name, callback, description, flags = nil, nil, nil, {}
  for key, value in next, given do
    local is_text = type(value) == "string" or type(value) == "number"
    if type(key) ~= "string" and type(key) ~= "number" then
      fail("named argument key given to redis.register_function is not a string")
    end
    key = strings.lower(key)
    if key == "function_name" then
      name = is_text and tostring(value) or fail("function_name argument given to redis.register_function must be a string")
    elseif key == "description" then
      description = is_text and tostring(value) or fail("description argument given to redis.register_function must be a string")
    elseif key == "callback" then
      callback = type(value) == "function" and value or fail("callback argument given to redis.register_function must be a function")
    elseif key == "flags" then
      if type(value) ~= "table" then
        fail("flags argument to redis.register_function must be a table representing function flags")
      end
      for _, flag in ipairs(value) do
        if type(flag) ~= "string" or not host.is_flag(strings.lower(flag)) then
          fail("unknown flag given")
        end
        flags[strings.lower(flag)] = true
      end
    else
      fail("unknown argument given to redis.register_function")
    end
  end
  if not name then
    fail("redis.register_function must get a function name argument")
  elseif not callback then
    fail("redis.register_function must get a callback argument")
  end
  return name, callback, description, flags
end

local function register(...)
  local count = select("#", ...)
  local name, callback, description, flags = ...
  if not registered then
    fail("redis.register_function can only be called on FUNCTION LOAD command")
  elseif count < 1 or count > 2 then
    fail("wrong number of arguments to redis.register_function")
  elseif count == 1 then
    name, callback, description, flags = named_arguments(name)
  elseif type(name) ~= "string" and type(name) ~= "number" then
    fail("first argument to redis.register_function must be a string")
  elseif type(callback) ~= "function" then
    fail("second argument to redis.register_function must be a function")
  end
  name = tostring(name)
  if name == "" or strings.find(name, "[^%w_]") then
    fail("Library names can only contain letters, numbers, or underscores(_) and must be at least one character long")
  elseif registered[name] then
    fail("Function already exists in the library")
  end
  registered[name] = { callback = callback, description = description, flags = flags or {} }
end

local registry = { register_function = register, log = host.redis.log }
for name, value in next, host.redis do
  if type(value) ~= "function" then
    registry[name] = strings.sub(name, 1, 5) ~= "REPL_" and value or nil
  end
end
library.redis = freeze(setmetatable(registry, strict))
library.server = library.redis

freeze(globals)

------------------------------------------------------------------------------------------------------------- running

-- Gives an error the place where it happened.
local function place(problem)
  local source, line = host.place()
  if type(problem) ~= "table" then
    return { err = "ERR " .. tostring(problem), source = source, line = line }
  end
  return { err = problem.err, source = source or problem.source, line = line or problem.line }
end

-- Forgets the script before, which may have been stopped at any point.
local function reset(keys, arguments)
  view.__index, registered = globals, nil
  overwrite(globals, "KEYS", keys)
  overwrite(globals, "ARGV", arguments)
end

-- Runs a script. A tail call, so that no function from here lies below the script.
local function run(script, keys, arguments)
  reset(keys, arguments)
  return xpcall(script, place)
end

-- Runs the code of a library. Returns what it has registered.
local function load_library(code)
  reset()
  local functions = {}
  view.__index, registered = library, functions
  local is_done, problem = pcall(code)
  view.__index, registered = globals, nil
  return is_done, is_done and functions or problem
end

-- Runs one function of a library, whose code is run before: nothing lasts from one call to the next.
local function run_function(code, name, keys, arguments)
  local is_done, functions = load_library(code)
  if not is_done then
    return false, place(functions)
  end
  local found = functions[name]
  if not found then
    return false, { err = "ERR Function not found" }
  end
  local callback = found.callback
  return xpcall(function()
    return callback(keys, arguments)
  end, place)
end

return {
  globals = globals, library_globals = library_globals,
  run_script = run, load_library = load_library, run_function = run_function, reset = reset,
}
