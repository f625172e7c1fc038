-- The globals of scripts: listed names only, behind empty tables that refuse changes.
local sandbox = {source = ""}
local contents = {} -- read-only table -> the table that it shows
local READ_ONLY = "Attempt to modify a readonly table"

-- The current line of the script. A tail call leaves no frame, and is usually the last statement.
function sandbox.line()
  for level = 2, 100 do
    local frame = debug.getinfo(level, "Sl")
    if not frame then break end
    if frame.source == "@user_script" then return frame.currentline end
  end
  return select(2, (sandbox.source:match("^.*return") or ""):gsub("\n", "")) + 1
end

function sandbox.fail(format, ...)
  error("user_script:" .. sandbox.line() .. ": " .. format:format(...), 0)
end

-- Check and convert an argument of a library function, as Lua's C functions do.
function sandbox.argument(value, kind, position, name)
  if type(value) == kind then return value end
  local converted = kind == "number" and tonumber(value) or kind == "string" and tonumber(value) and tostring(value)
  return converted or sandbox.fail("bad argument #%d to '%s' (%s expected, got %s)", position, name, kind, type(value))
end

local function refuse() sandbox.fail(READ_ONLY) end

local function read_only(content, shown_metatable)
  local proxy = setmetatable({}, {__index = content, __newindex = refuse, __metatable = shown_metatable or false})
  contents[proxy] = content
  return proxy
end

local globals = setmetatable({}, {__index = function(_, name)
  sandbox.fail("Script attempted to access nonexistent global variable '%s'", tostring(name))
end})
for name in ("_VERSION assert error gcinfo getmetatable ipairs rawequal select tonumber tostring type"):gmatch("%S+") do
  globals[name] = _G[name]
end
globals._G = read_only(globals, read_only({}))
sandbox.globals = globals

function sandbox.add_library(name, library) globals[name] = read_only(library) end

for _, name in ipairs({"coroutine", "math", "string", "table"}) do sandbox.add_library(name, _G[name]) end
getmetatable("").__metatable = read_only({__index = globals.string})

local function content_of(value, name) return contents[value] or sandbox.argument(value, "table", 1, name) end
function globals.pairs(value)
  return contents[value] and globals.next or next, sandbox.argument(value, "table", 1, "pairs"), nil
end
function globals.next(value, key) return next(content_of(value, "next"), key) end
function globals.rawget(value, key) return rawget(content_of(value, "rawget"), key) end

for _, name in ipairs({"rawset", "setmetatable"}) do
  globals[name] = function(value, ...)
    if contents[value] then error(READ_ONLY, 0) end
    return _G[name](sandbox.argument(value, "table", 1, name), ...)
  end
end

-- The `unpack` of Lua 5.1 overflows an integer for huge ranges.
function globals.unpack(list, first, last)
  sandbox.argument(list, "table", 1, "unpack")
  first = sandbox.argument(first or 1, "number", 2, "unpack")
  last = sandbox.argument(last or #list, "number", 3, "unpack")
  if first > last then return end
  if first == 1 and last == #list and last < 8000 then return unpack(list) end -- arguments count for the limit
  if not (last - first < 7997 and first >= -2 ^ 31 and last < 2 ^ 31) then sandbox.fail("too many results to unpack") end
  return unpack(list, first, last)
end

function globals.collectgarbage(option)
  if option == nil or option == "collect" or option == "count" or option == "step" then return collectgarbage(option) end
  return 0 -- settings would outlive the script
end

-- The parser does not protect the name of a chunk from garbage collection, so exactly that string is on the stack.
function globals.loadstring(text, name)
  text = sandbox.argument(text, "string", 1, "loadstring")
  if text:byte() == 27 then return nil, "bytecode is not allowed" end
  local chunk, fault = loadstring(text, sandbox.argument(name or text, "string", 2, "loadstring"):match("^%Z*"))
  if not chunk then return nil, fault end
  return setfenv(chunk, globals._G)
end

function globals.load(reader, name)
  local parts = {}
  for part in sandbox.argument(reader, "function", 1, "load") do
    if part == "" then break end
    parts[#parts + 1] = part
  end
  return globals.loadstring(table.concat(parts), name or "=(load)")
end

-- The generator rand48, as in Redis. Its state has two halves of 24 bits, so that products are exact.
local high, low = 0, 0

function math.randomseed(seed)
  seed = math.modf(sandbox.argument(seed, "number", 1, "randomseed")) % 2 ^ 32
  high, low = math.floor(seed / 256), seed % 256 * 65536 + 0x330E
end

function math.random(first, last)
  local product = low * 0xECE66D + 11
  high, low = (high * 0xECE66D + low * 0x5DE + math.floor(product / 2 ^ 24)) % 2 ^ 24, product % 2 ^ 24
  local fraction = (high * 128 + math.floor(low / 2 ^ 17)) % 0x7FFFFFFF / 0x7FFFFFFF
  if not first then return fraction end
  local position = last and 2 or 1
  if not last then first, last = 1, first end
  first = math.modf(sandbox.argument(first, "number", 1, "random"))
  last = math.modf(sandbox.argument(last, "number", position, "random"))
  if first > last then sandbox.fail("bad argument #%d to 'random' (interval is empty)", position) end
  return math.floor(fraction * (last - first + 1)) + first
end

-- Remove what a script has left. `table.insert` ignores metatables.
function sandbox.reset()
  globals.KEYS, globals.ARGV = nil, nil
  for proxy in pairs(contents) do
    for key in pairs(proxy) do rawset(proxy, key, nil) end
  end
end

return sandbox
