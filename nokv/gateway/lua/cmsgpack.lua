-- The library `cmsgpack`. As in Redis, it knows neither the binary type nor extensions.
local sandbox, numbers = require("sandbox"), require("struct")
local fail, char, pack_integer = sandbox.fail, string.char, numbers.pack_integer
local DEPTH_MAX = 16 -- deeper tables become nil

local function header(count, short_tag, short_max, long_tag)
  if count <= short_max then return char(short_tag + count) end
  return count < 65536 and char(long_tag) .. pack_integer(count, 2) or char(long_tag + 1) .. pack_integer(count, 4)
end

local function pack_number(number)
  if number % 1 ~= 0 or number >= 2 ^ 63 or number < -2 ^ 63 then
    local short = numbers.pack_float(number, 4)
    return numbers.unpack_float(short) == number and "\202" .. short or "\203" .. numbers.pack_float(number, 8)
  end
  if number >= -32 and number < 128 then return char(number % 256) end
  for step = 0, 3 do
    local size = 2 ^ step
    if number < 256 ^ size and number >= -256 ^ size / 2 then
      return char((number < 0 and 0xD0 or 0xCC) + step) .. pack_integer(number, size)
    end
  end
end

local function pack(value, depth)
  local kind = type(value)
  if kind == "string" then
    return (#value >= 32 and #value < 256 and char(0xD9, #value) or header(#value, 0xA0, 31, 0xDA)) .. value
  end
  if kind == "number" then return pack_number(value) end
  if kind == "boolean" then return value and "\195" or "\194" end
  if kind ~= "table" or depth == DEPTH_MAX then return "\192" end
  local count, last, parts = 0, 0, {}
  for key in pairs(value) do
    count, last = count + 1, math.max(last, type(key) == "number" and key > 0 and key % 1 == 0 and key or math.huge)
  end
  if count == last then
    for at = 1, count do parts[at] = pack(value[at], depth + 1) end
    return header(count, 0x90, 15, 0xDC) .. table.concat(parts)
  end
  for key, element in pairs(value) do parts[#parts + 1] = pack(key, depth + 1) .. pack(element, depth + 1) end
  return header(count, 0x80, 15, 0xDE) .. table.concat(parts)
end

-- Returns the offset of the rest (-1: none), and at most `limit` values.
local function unpack_values(data, limit, at)
  data = sandbox.argument(data, "string", 1, "unpack")
  if at < 0 or limit < 0 then fail("Invalid request to unpack with offset of %d and limit of %d.", at, #data) end
  if at > #data then fail("Start offset %d greater than input length %d.", at, #data) end
  local function take(size)
    at = at + size
    return at <= #data and data:sub(at - size + 1, at) or fail("Missing bytes in input.")
  end
  local function integer(step, is_signed) return numbers.unpack_integer(take(2 ^ step), is_signed) end
  local function read()
    local tag = take(1):byte()
    if tag < 0x80 or tag >= 0xE0 then return tag < 0x80 and tag or tag - 256 end
    if tag < 0x90 or tag >= 0xDE then
      local map = {}
      for _ = 1, tag < 0x90 and tag - 0x80 or integer(tag - 0xDD) do
        local key = read()
        map[key] = read()
      end
      return map
    end
    if tag < 0xA0 or tag >= 0xDC then
      local list = {}
      for index = 1, tag < 0xA0 and tag - 0x90 or integer(tag - 0xDB) do list[index] = read() end
      return list
    end
    if tag < 0xC0 or tag >= 0xD9 then return take(tag < 0xC0 and tag - 0xA0 or integer(tag - 0xD9)) end
    if tag == 0xC0 then return nil end
    if tag == 0xC2 or tag == 0xC3 then return tag == 0xC3 end
    if tag == 0xCA or tag == 0xCB then return numbers.unpack_float(take(tag == 0xCA and 4 or 8)) end
    if tag >= 0xCC and tag <= 0xD3 then return integer(tag % 4, tag >= 0xD0) end
    fail("Bad data format in input.")
  end
  local values, count = {}, 0
  while at < #data and count < limit do
    count = count + 1
    values[count] = read()
  end
  return at < #data and at or -1, unpack(values, 1, count)
end

local cmsgpack = {}

function cmsgpack.pack(...)
  if select("#", ...) == 0 then fail("bad argument #0 to 'pack' (MessagePack pack needs input.)") end
  local parts = {...}
  for at = 1, select("#", ...) do parts[at] = pack(parts[at], 0) end
  return table.concat(parts)
end

function cmsgpack.unpack(data) return select(2, unpack_values(data, math.huge, 0)) end
function cmsgpack.unpack_one(data, offset) return cmsgpack.unpack_limit(data, 1, offset) end

function cmsgpack.unpack_limit(data, limit, offset)
  limit = sandbox.argument(limit, "number", 2, "unpack_limit")
  offset = sandbox.argument(offset or 0, "number", 3, "unpack_limit")
  if limit == 0 and offset == 0 then return cmsgpack.unpack(data) end
  return unpack_values(data, limit, offset)
end

sandbox.add_library("cmsgpack", cmsgpack)
return {header = header, pack_number = pack_number}
