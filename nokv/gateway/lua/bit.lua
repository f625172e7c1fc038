-- The library `bit`: operations on signed integers of 32 bits.
local sandbox = require("sandbox")
local floor, bit = math.floor, {}
local ROUND = 2 ^ 52 + 2 ^ 51 -- adding it rounds to the nearest integer

local function unsigned(value, position, name)
  local number = (sandbox.argument(value, "number", position, name) + ROUND) % 2 ^ 32
  return number == number and number or 0
end

local function signed(number) return (number % 2 ^ 32 + 2 ^ 31) % 2 ^ 32 - 2 ^ 31 end

local function both(a, b)
  local result, weight = 0, 1
  while a > 0 and b > 0 do
    local x, y = a % 2, b % 2
    result, weight, a, b = result + x * y * weight, 2 * weight, (a - x) / 2, (b - y) / 2
  end
  return result
end

for name, combine in pairs({
  band = both,
  bor = function(a, b) return a + b - both(a, b) end,
  bxor = function(a, b) return a + b - 2 * both(a, b) end,
}) do
  bit[name] = function(first, ...)
    local result = unsigned(first, 1, name)
    for at = 1, select("#", ...) do result = combine(result, unsigned(select(at, ...), at + 1, name)) end
    return signed(result)
  end
end

local function rotate(number, count) return number * 2 ^ count % 2 ^ 32 + floor(number / 2 ^ (32 - count)) end

for name, shift in pairs({
  lshift = function(number, count) return number * 2 ^ count end,
  rshift = function(number, count) return floor(number / 2 ^ count) end,
  arshift = function(number, count) return floor(signed(number) / 2 ^ count) end,
  rol = rotate,
  ror = function(number, count) return rotate(number, 32 - count) end,
}) do
  bit[name] = function(number, count) return signed(shift(unsigned(number, 1, name), unsigned(count, 2, name) % 32)) end
end

function bit.tobit(number) return signed(unsigned(number, 1, "tobit")) end
function bit.bnot(number) return signed(-1 - unsigned(number, 1, "bnot")) end

function bit.bswap(number)
  number = unsigned(number, 1, "bswap")
  return signed(both(rotate(number, 8), 0x00FF00FF) + both(rotate(number, 24), 0xFF00FF00))
end

function bit.tohex(number, digits)
  digits = signed(unsigned(digits or 8, 2, "tohex"))
  return (digits < 0 and "%08X" or "%08x"):format(unsigned(number, 1, "tohex")):sub(9 - math.min(8, math.abs(digits)))
end

sandbox.add_library("bit", bit)
