-- The library `struct`, and the big-endian forms of numbers, which MessagePack uses too.
local sandbox = require("sandbox")
local argument, fail, floor, char = sandbox.argument, sandbox.fail, math.floor, string.char

local function pack_integer(number, size)
  if size == 1 then return char(number % 256) end
  local bytes = {}
  for at = size, 1, -1 do bytes[at], number = number % 256, floor(number / 256) end
  return char(unpack(bytes, 1, size))
end

local function unpack_integer(bytes, is_signed)
  local number = is_signed and bytes:byte() > 127 and -1 or 0
  for at = 1, #bytes do number = number * 256 + bytes:byte(at) end
  return number
end

-- Size of an IEEE 754 number -> bits of the fraction, and bias of the exponent
local FLOATS = {[4] = {23, 127}, [8] = {52, 1023}}

local function pack_float(number, size)
  local bits, bias = unpack(FLOATS[size])
  local sign, magnitude = (number < 0 or 1 / number < 0) and 0x8000 or 0, math.abs(number)
  local exponent, fraction = 2 * bias + 1, number ~= number and 2 ^ (bits - 1) or 0
  if magnitude < 2 ^ (bias + 1) then
    exponent = magnitude == 0 and 0 or math.max(0, select(2, math.frexp(magnitude)) + bias - 2)
    local exact = math.ldexp(magnitude, bits + bias - 1 - exponent) -- its leading bit adds 1 to the exponent
    fraction = floor(exact)
    if exact - fraction > 0.5 or exact - fraction == 0.5 and fraction % 2 == 1 then fraction = fraction + 1 end
  end
  local rest = 256 ^ (size - 2)
  return pack_integer(sign + exponent * 2 ^ bits / rest + floor(fraction / rest), 2) .. pack_integer(fraction, size - 2)
end

local function unpack_float(bytes)
  local bits, bias = unpack(FLOATS[#bytes])
  local head, rest = unpack_integer(bytes:sub(1, 2)), 256 ^ (#bytes - 2)
  local sign, exponent = head >= 0x8000 and -1 or 1, floor(head % 0x8000 * rest / 2 ^ bits)
  local fraction = head * rest % 2 ^ bits + unpack_integer(bytes:sub(3))
  if exponent > 2 * bias then return fraction == 0 and sign * math.huge or math.abs(0 / 0) end
  return sign * math.ldexp(fraction + (exponent > 0 and 2 ^ bits or 0), math.max(exponent, 1) - bias - bits)
end

local SIZES = {b = 1, B = 1, h = 2, H = 2, i = 4, I = 4, l = 8, L = 8, T = 8, f = 4, d = 8, x = 1, c = 1, s = 0}

-- Call visit(option, size, alignment, order) for each field. `order` converts from and to big-endian.
local function each_field(format, name, visit)
  local order, alignment = string.reverse, 1
  for option, digits in argument(format, "string", 1, name):gmatch("([^ ])(%d*)") do
    local size = tonumber(digits) or SIZES[option]
    if digits ~= "" and not option:find("[iIc!]") then option = digits:sub(1, 1) end
    if size and size >= 2 ^ 31 then fail("integral size overflow") end
    if option == ">" or option == "<" then
      order = option == ">" and tostring or string.reverse
    elseif option == "!" then
      alignment = size or 8
      if math.frexp(alignment) ~= 0.5 then fail("alignment %d is not a power of 2", alignment) end
    elseif not SIZES[option] then
      fail("bad argument #1 to '%s' (invalid format option '%s')", name, option)
    elseif option ~= "c" and size > 32 then
      fail("integral size %d is larger than limit of 32", size)
    else
      visit(option, size, (option == "c" or size == 0) and 1 or math.min(size, alignment), order)
    end
  end
end

local struct = {}

function struct.pack(format, ...)
  local values, used, parts, length = {...}, 0, {}, 0
  local function take(kind)
    used = used + 1
    return argument(values[used], kind, used + 1, "pack")
  end
  each_field(format, "pack", function(option, size, alignment, order)
    local bytes = "\0"
    if option == "s" then
      bytes = take("string") .. "\0"
    elseif option == "c" then
      bytes = take("string"):sub(1, size > 0 and size or -1)
      if #bytes < size then fail("bad argument #%d to 'pack' (string too short)", used + 2) end
    elseif option == "f" or option == "d" then
      bytes = order(pack_float(take("number"), size))
    elseif option ~= "x" then
      bytes = order(pack_integer(math.modf(take("number")), size))
    end
    parts[#parts + 1] = ("\0"):rep(-length % alignment) .. bytes
    length = length + #parts[#parts]
  end)
  return table.concat(parts)
end

function struct.unpack(format, data, start)
  data = argument(data, "string", 2, "unpack")
  local values, at = {}, argument(start or 1, "number", 3, "unpack") - 1
  if at < 0 then fail("bad argument #3 to 'unpack' (offset must be 1 or greater)") end
  each_field(format, "unpack", function(option, size, alignment, order)
    at = at + -at % alignment
    if option == "s" then
      size = (data:find("\0", at + 1, true) or fail("unfinished string in data")) - at
    elseif option == "c" and size == 0 then
      size = tonumber((table.remove(values))) or fail("format 'c0' needs a previous size")
    end
    if size < 0 or at + size > #data then fail("bad argument #2 to 'unpack' (data string too short)") end
    local bytes = data:sub(at + 1, at + size)
    at = at + size
    if option == "s" or option == "c" then
      values[#values + 1] = option == "s" and bytes:sub(1, -2) or bytes
    elseif option == "f" or option == "d" then
      values[#values + 1] = unpack_float(order(bytes))
    elseif option ~= "x" then
      values[#values + 1] = unpack_integer(order(bytes), size > 0 and option:find("%l"))
    end
  end)
  values[#values + 1] = at + 1
  return unpack(values)
end

function struct.size(format)
  local length = 0
  each_field(format, "size", function(option, size, alignment)
    if size == 0 then fail("bad argument #1 to 'size' (option '%s' has no fixed size)", option == "c" and "c0" or option) end
    length = length + -length % alignment + size
  end)
  return length
end

sandbox.add_library("struct", struct)
return {pack_integer = pack_integer, unpack_integer = unpack_integer, pack_float = pack_float, unpack_float = unpack_float}
