-- Replaces the functions of the `string` library that use patterns, and `string.rep`.
--
-- Lua's matcher recurses for each repetition in a pattern, and cannot be interrupted. The Rust matcher gives
-- the same results. Code that calls back into the script stays in Lua, so that the script's errors propagate
-- unchanged.

local host = ...

local type, select, tostring, tonumber = type, select, tostring, tonumber
local string, concat, sub = string, table.concat, string.sub
local raise, search, substitute = host.raise, host.search, host.gsub

string.find, string.match, string.rep = host.find, host.match, host.rep

local function text_of(name, position, value)
  if type(value) == "string" then
    return value
  elseif type(value) == "number" then
    return tostring(value)
  end
  raise("bad argument #" .. position .. " to '" .. name .. "' (string expected, got " .. type(value) .. ")")
end

-- The captures of a match, or the whole match if there are none.
local function captures_of(subject, begin, stop, ...)
  if not begin then
    return nil
  elseif select("#", ...) == 0 then
    return sub(subject, begin, stop)
  end
  return ...
end

function string.gmatch(subject, pattern)
  subject, pattern = text_of("gmatch", 1, subject), text_of("gmatch", 2, pattern)
  local position = 1
  local function step(begin, stop, ...)
    if not begin then
      position = #subject + 2
      return nil
    end
    position = stop < begin and begin + 1 or stop + 1
    return captures_of(subject, begin, stop, ...)
  end
  return function()
    return step(search(subject, pattern, position, false))
  end
end

string.gfind = string.gmatch

function string.gsub(subject, pattern, replacement, count_max)
  if type(replacement) ~= "table" and type(replacement) ~= "function" then
    return substitute(subject, pattern, replacement, count_max)
  end
  subject, pattern = text_of("gsub", 1, subject), text_of("gsub", 2, pattern)
  count_max = tonumber(count_max) or #subject + 1
  local pieces, position, count = {}, 1, 0
  local is_anchored = sub(pattern, 1, 1) == "^"
  -- Appends the text before a match, and the match's replacement. Returns whether to continue.
  local function add(begin, stop, ...)
    if not begin then
      return false
    end
    local whole = sub(subject, begin, stop)
    local value
    if type(replacement) == "table" then
      value = replacement[(captures_of(subject, begin, stop, ...))]
    else
      value = replacement(captures_of(subject, begin, stop, ...))
    end
    if value and type(value) ~= "string" and type(value) ~= "number" then
      raise("invalid replacement value (a " .. type(value) .. ")")
    end
    pieces[#pieces + 1] = sub(subject, position, begin - 1)
    pieces[#pieces + 1] = value or whole
    count, position = count + 1, stop + 1
    if stop < begin then
      pieces[#pieces + 1] = sub(subject, begin, begin)
      position = begin + 1
    end
    return not is_anchored and position <= #subject + 1
  end
  while count < count_max and add(search(subject, pattern, position, true)) do
  end
  pieces[#pieces + 1] = sub(subject, position)
  return concat(pieces), count
end
