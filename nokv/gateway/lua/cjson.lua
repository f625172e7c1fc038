-- The library `cjson`. Its settings last until the end of the script.
local sandbox = require("sandbox")
local fail, char, floor = sandbox.fail, string.char, math.floor
local cjson, changed = {null = newproxy()}, {}

local DEFAULTS = {
  encode_sparse_array = {false, 2, 10}, encode_max_depth = {1000}, decode_max_depth = {1000},
  encode_number_precision = {14}, encode_keep_buffer = {true}, encode_invalid_numbers = {false},
  decode_invalid_numbers = {true},
}

local function setting(name) return unpack(changed[name] or DEFAULTS[name]) end

for name in pairs(DEFAULTS) do
  cjson[name] = function(...)
    local values, given = {setting(name)}, {...}
    for at, old in ipairs(values) do
      if given[at] ~= nil and type(old) == "number" then
        values[at] = sandbox.argument(given[at], "number", at, name)
      elseif given[at] ~= nil then
        values[at] = given[at] == "on" or given[at] ~= "off" and given[at]
      end
    end
    changed[name] = values
    return unpack(values)
  end
end

local UNESCAPED = {['"'] = '"', ["\\"] = "\\", ["/"] = "/", b = "\b", f = "\f", n = "\n", r = "\r", t = "\t"}
local ESCAPED = {["\127"] = "\\u007f"}
for code = 0, 31 do ESCAPED[char(code)] = ("\\u%04x"):format(code) end
for letter, character in pairs(UNESCAPED) do ESCAPED[character] = "\\" .. letter end

-- 0: the table is an object.
local function array_length(value)
  local count, last = 0, 0
  for key in pairs(value) do
    if type(key) ~= "number" or key < 1 or key % 1 ~= 0 then return 0 end
    count, last = count + 1, math.max(last, key)
  end
  local converts, ratio, safe = setting("encode_sparse_array")
  if ratio == 0 or last <= count * ratio or last <= safe then return last end
  return converts and 0 or fail("Cannot serialise table: excessively sparse array")
end

local function encode(value, depth)
  local kind = type(value)
  if kind == "string" then return '"' .. value:gsub('[%c"\\/]', ESCAPED) .. '"' end
  if kind == "boolean" then return tostring(value) end
  if value == nil or value == cjson.null then return "null" end
  if kind == "number" then
    local allowed = value - value == 0 or setting("encode_invalid_numbers")
    if not allowed then fail("Cannot serialise number: must not be NaN or Inf") end
    if allowed == "null" then return "null" end
    return value ~= value and "nan" or ("%." .. setting("encode_number_precision") .. "g"):format(value)
  end
  if kind ~= "table" then fail("Cannot serialise %s: type not supported", kind) end
  if depth > setting("encode_max_depth") then fail("Cannot serialise, excessive nesting (%d)", depth) end
  local parts = {}
  for at = 1, array_length(value) do parts[at] = encode(rawget(value, at), depth + 1) end
  if #parts > 0 then return "[" .. table.concat(parts, ",") .. "]" end
  for key, element in pairs(value) do
    local name = type(key) == "number" and encode(key) or key
    if type(name) ~= "string" then fail("Cannot serialise %s: table key must be a number or string", type(key)) end
    parts[#parts + 1] = encode(name) .. ":" .. encode(element, depth + 1)
  end
  return "{" .. table.concat(parts, ",") .. "}"
end

function cjson.encode(...)
  if select("#", ...) ~= 1 then fail("bad argument #1 to 'encode' (expected 1 argument)") end
  return encode(..., 1)
end

-- The UTF-8 form of the \u escape at `at`, and its length. nil: it is invalid.
local function unicode_escape(text, at)
  local code, length = tonumber(text:match("^\\u(%x%x%x%x)", at) or "", 16), 6
  if not code then return nil end
  if code >= 0xD800 and code < 0xE000 then
    local second = text:match("^\\u([dD][c-fC-F]%x%x)", at + 6)
    if code >= 0xDC00 or not second then return nil end
    code, length = 0x10000 + code % 1024 * 1024 + tonumber(second, 16) % 1024, 12
  end
  if code < 128 then return char(code), length end
  local tail, limit = "", 64
  repeat
    tail, code, limit = char(128 + code % 64) .. tail, floor(code / 64), limit / 2
  until code < limit
  return char(256 - 2 * limit + code) .. tail, length
end

-- These two return the kind of a token or a fault, its position, the position after it, and its value.
local function string_token(text, start)
  local parts, at = {}, start + 1
  while true do
    local stop = text:match('^[^"\\%z]*()', at)
    local found = text:sub(stop, stop)
    parts[#parts + 1] = text:sub(at, stop - 1)
    if found == '"' then return "T_STRING", start, stop + 1, table.concat(parts) end
    if found ~= "\\" then return "unexpected end of string", stop end
    local letter = text:sub(stop + 1, stop + 1)
    local character, length = UNESCAPED[letter], 2
    if letter == "u" then character, length = unicode_escape(text, stop) end
    if not character then return letter == "u" and "invalid unicode escape code" or "invalid escape code", stop end
    parts[#parts + 1], at = character, stop + length
  end
end

local PUNCTUATION = {
  ["{"] = "T_OBJ_BEGIN", ["}"] = "T_OBJ_END", ["["] = "T_ARR_BEGIN", ["]"] = "T_ARR_END", [":"] = "T_COLON",
  [","] = "T_COMMA", [""] = "T_END",
}

local function token(text, from)
  local at, first = text:match("^[ \t\r\n]*()(.?)", from)
  if PUNCTUATION[first] then return PUNCTUATION[first], at, at + 1 end
  if first == '"' then return string_token(text, at) end
  local word, after = text:match("^([%w.+-]*)()", at)
  if word == "null" then return "T_NULL", at, after, cjson.null end
  if word == "true" or word == "false" then return "T_BOOLEAN", at, after, word == "true" end
  local is_allowed = setting("decode_invalid_numbers") or word:find("^-?%d") and not word:find("^-?0[%dxX]")
  if is_allowed and first ~= "." and tonumber(word) then return "T_NUMBER", at, after, tonumber(word) end
  return first:find("[%d-]") and "invalid number" or "invalid token", at
end

function cjson.decode(...)
  if select("#", ...) ~= 1 then fail("bad argument #1 to 'decode' (expected 1 argument)") end
  local text = sandbox.argument(..., "string", 1, "decode")
  local kind, at, after, value = token(text, 1)
  local function take(is_expected, expected)
    if not is_expected then fail("Expected %s but found %s at character %d", expected, kind, at) end
    local taken = value
    kind, at, after, value = token(text, after)
    return taken
  end
  local function read(depth)
    local is_object = kind == "T_OBJ_BEGIN"
    if not is_object and kind ~= "T_ARR_BEGIN" then return take(value ~= nil, "value") end
    if depth > setting("decode_max_depth") then
      fail("Found too many nested data structures (%d) at character %d", depth, at)
    end
    take(true)
    local result, count = {}, 0
    while kind ~= (is_object and "T_OBJ_END" or "T_ARR_END") do
      if count > 0 then take(kind == "T_COMMA", is_object and "comma or object end" or "comma or array end") end
      count = count + 1
      local key = is_object and take(kind == "T_STRING", "object key string") or count
      if is_object then take(kind == "T_COLON", "colon") end
      result[key] = read(depth + 1)
    end
    take(true)
    return result
  end
  local result = read(1)
  take(kind == "T_END", "the end")
  return result
end

sandbox.add_library("cjson", cjson)
return {reset = function() changed = {} end}
