-- Replaces the functions of the `string` library that use patterns, and `string.rep`.
--
-- Lua's own pattern matcher cannot be interrupted. It can also overflow the stack, because it recurses for
-- each repetition in a pattern. Gyre therefore uses a matcher written in Rust (`src/pattern.rs`), which gives
-- the same results. The code that calls back into the script, such as `gsub` with a replacement function, is
-- written in Lua here, so that the script's errors propagate unchanged.
--
-- `host` holds the functions written in Rust (`src/host.rs`). `host.search` returns the first and the last
-- position of the next match (`first` and `last` below), followed by the match's captures. It returns nothing
-- if there is no match. Its last argument says whether a leading `^` in the pattern is an anchor. The
-- *subject* is the string that is searched.

local host = ...

local type, select, tostring, tonumber = type, select, tostring, tonumber
local string, concat, sub = string, table.concat, string.sub
local raise, search, substitute = host.raise, host.search, host.gsub

string.find, string.match, string.rep = host.find, host.match, host.rep

-- Returns `value` as a string, or raises an error if it is neither a string nor a number. The error message
-- refers to `value` as argument number `position` of the function `name`.
local function string_argument(name, position, value)
  if type(value) == "string" then
    return value
  elseif type(value) == "number" then
    return tostring(value)
  end
  raise("bad argument #" .. position .. " to '" .. name .. "' (string expected, got " .. type(value) .. ")")
end

-- Given the results of `search`, returns the captures, or the whole match if the pattern has no captures.
-- Returns nil if there was no match.
local function captures_of(subject, first, last, ...)
  if not first then
    return nil
  elseif select("#", ...) == 0 then
    return sub(subject, first, last)
  end
  return ...
end

function string.gmatch(subject, pattern)
  subject, pattern = string_argument("gmatch", 1, subject), string_argument("gmatch", 2, pattern)
  local position = 1
  -- Moves `position` past a match, and returns the match's captures.
  local function advance(first, last, ...)
    if not first then
      -- Move beyond the last position at which a match can start, so that later calls also find nothing.
      position = #subject + 2
      return nil
    end
    -- After an empty match (`last < first`), skip one character, so that the same match is not found again.
    position = last < first and first + 1 or last + 1
    return captures_of(subject, first, last, ...)
  end
  return function()
    return advance(search(subject, pattern, position, false))
  end
end

string.gfind = string.gmatch

function string.gsub(subject, pattern, replacement, count_max)
  if type(replacement) ~= "table" and type(replacement) ~= "function" then
    return substitute(subject, pattern, replacement, count_max)
  end
  subject, pattern = string_argument("gsub", 1, subject), string_argument("gsub", 2, pattern)
  count_max = tonumber(count_max) or #subject + 1
  local pieces, position, count = {}, 1, 0
  local is_anchored = sub(pattern, 1, 1) == "^"
  -- Appends the text before a match, and the match's replacement. Returns whether to continue.
  local function append_match(first, last, ...)
    if not first then
      return false
    end
    local matched_text = sub(subject, first, last)
    local value
    if type(replacement) == "table" then
      value = replacement[(captures_of(subject, first, last, ...))]
    else
      value = replacement(captures_of(subject, first, last, ...))
    end
    if value and type(value) ~= "string" and type(value) ~= "number" then
      raise("invalid replacement value (a " .. type(value) .. ")")
    end
    pieces[#pieces + 1] = sub(subject, position, first - 1)
    pieces[#pieces + 1] = value or matched_text
    count, position = count + 1, last + 1
    if last < first then
      -- The match is empty. Copy one character unchanged, so that the same match is not found again.
      pieces[#pieces + 1] = sub(subject, first, first)
      position = first + 1
    end
    return not is_anchored and position <= #subject + 1
  end
  while count < count_max and append_match(search(subject, pattern, position, true)) do
  end
  pieces[#pieces + 1] = sub(subject, position)
  return concat(pieces), count
end
