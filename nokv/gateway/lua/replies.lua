-- Converts RESP to Lua values, and Lua values to the MessagePack form of replies, by the rules of Redis.
local msgpack, numbers = require("cmsgpack"), require("struct")
local char, pack_integer = string.char, numbers.pack_integer
local DEPTH_MAX = 100 -- the gateway formats replies recursively
local VALUES_MAX = 2 ^ 20 -- a value takes about 64 bytes in the gateway
local BYTES_MAX = 2 ^ 31 -- the length must fit into its field; the gateway has a lower limit

-- Returns the value at `start`, and the position after it.
local function decode(data, start)
  local kind, line, at = data:match("^(.)([^\r]*)\r\n()", start)
  local number = tonumber(line)
  if kind == ":" then return number, at end
  if kind == "+" then return {ok = line}, at end
  if kind == "-" then return {err = line}, at end
  if kind == "," then return {double = number}, at end
  if kind == "_" then return nil, at end
  if number < 0 then return false, at end
  if kind == "$" or kind == "=" then
    local text = data:sub(at, at + number - 1)
    return kind == "$" and text or {verbatim_string = {format = "txt", string = text:sub(5)}}, at + number + 2
  end
  local values = {}
  for index = 1, number do
    local key, value = index, true
    if kind ~= "*" then key, at = decode(data, at) end
    if kind ~= "~" then value, at = decode(data, at) end
    values[key] = value
  end
  return kind == "*" and values or {[kind == "~" and "set" or "map"] = values}, at
end

local function extension_header(kind, size) return "\201" .. pack_integer(size, 4) .. kind end
local function extension(kind, data) return extension_header(kind, #data) .. data end
local function array_header(count) return msgpack.header(count, 0x90, 15, 0xDC) end

local function field(value, name, kind)
  local found = rawget(value, name)
  return type(found) == kind and found
end

-- Encodes a scalar in one or two parts. Returns nil for an array, a map or a set.
local function encode_scalar(value, depth, protocol)
  local kind = type(value)
  if kind == "string" then
    if #value < 256 then return char(0xC4, #value) .. value end
    return "\198" .. pack_integer(#value, 4), value
  end
  if kind == "number" then return msgpack.pack_number(math.abs(value) < 2 ^ 63 and math.modf(value) or -2 ^ 63) end
  if kind == "boolean" and (value or protocol == 3) then return value and "\1" or "\0" end
  if kind ~= "table" then return "\192" end
  if depth > DEPTH_MAX then return extension("-", "ERR reached lua stack limit") end
  if field(value, "err", "string") then return extension("-", value.err) end
  if field(value, "ok", "string") then return extension("+", value.ok) end
  if field(value, "double", "number") then return "\203" .. numbers.pack_float(value.double, 8) end
  if field(value, "big_number", "string") then return encode_scalar((value.big_number:gsub("[\r\n]", " "))) end
  local verbatim = field(value, "verbatim_string", "table")
  if verbatim and field(verbatim, "string", "string") then return extension("=", verbatim.string) end
end

-- Returns the parts of a message, its length first. Joining them would copy a large reply once for each level.
-- No metamethod is called, so the script does not run any more.
local function encode(message, protocol)
  local parts, last, size, count = {""}, 1, 0, 0
  local function convert(value, depth)
    count, last = count + 1, last + 1
    if count > VALUES_MAX or size > BYTES_MAX then error("not enough memory", 0) end
    local at, size_before, length = last, size, 0
    local head, tail = encode_scalar(value, depth, protocol)
    parts[at] = head or "" -- a header is known only after its elements
    if head then
      if tail then last, size, parts[at + 1] = at + 1, size + #tail, tail end
    elseif field(value, "map", "table") then
      for key, element in pairs(value.map) do
        length = length + 1
        convert(key, depth + 1)
        convert(element, depth + 1)
      end
      head = msgpack.header(length, 0x80, 15, 0xDE)
    elseif field(value, "set", "table") then
      for key in pairs(value.set) do
        length = length + 1
        convert(key, depth + 1)
      end
      head = array_header(length)
      head = extension_header("~", #head + size - size_before) .. head
    else
      for index, element in ipairs(value) do
        length = index
        convert(element, depth + 1)
      end
      head = array_header(length)
    end
    parts[at], size = head, size + #head
  end
  convert(message, 0)
  parts[1] = pack_integer(size, 4)
  return parts
end

return {decode = decode, encode = encode}
