-- The main loop of a Lua process, and the library `redis`. pool.py describes the messages.
local sandbox, replies, numbers, cjson = require("sandbox"), require("replies"), require("struct"), require("cjson")
require("bit")
local globals, protocol = sandbox.globals, 2
local COMPILED_BYTES_MAX = 2 ^ 21 -- of source text; then all compiled scripts are dropped
local GARBAGE_KB_MAX = 16384 -- Lua 5.1 does not collect garbage when an allocation fails

-- ---- messages --------------------------------------------------------------------------------------------------------

local OUT_OF_MEMORY = table.concat(replies.encode({"memory"}))

local function exit_without_memory()
  io.write(OUT_OF_MEMORY)
  os.exit(1)
end

local function exchange(message)
  for _, part in ipairs(replies.encode(message, protocol)) do io.write(part) end
  io.flush()
  return (replies.decode(io.read(numbers.unpack_integer(io.read(4) or os.exit(0))), 1))
end

-- A script must not continue after half a message.
local function ask(message)
  local ok, answer = pcall(exchange, message)
  if not ok then exit_without_memory() end
  return answer
end

-- ---- errors ----------------------------------------------------------------------------------------------------------

local function is_error(value) return type(value) == "table" and type(rawget(value, "err")) == "string" end
local function failure(text) return {err = "ERR " .. text} end
local function raised(reply) return is_error(reply) and error(reply) or reply end

local function unless_out_of_memory(ok, ...)
  if not ok and ... == "not enough memory" then exit_without_memory() end
  return ok, ...
end

local function with_error_text(ok, ...)
  if not ok and is_error((...)) then return false, (...).err end
  return unless_out_of_memory(ok, ...)
end

local resume = coroutine.resume
function globals.pcall(...) return with_error_text(pcall(...)) end
function globals.xpcall(...) return unless_out_of_memory(xpcall(...)) end
function coroutine.resume(...) return unless_out_of_memory(resume(...)) end

-- ---- the library `redis` ---------------------------------------------------------------------------------------------

local redis = {
  LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
  REDIS_VERSION = "7.0.0", REDIS_VERSION_NUM = 0x070000,
}
sandbox.add_library("redis", redis)

local function ask_about_command(...)
  local message, count = {...}, select("#", ...)
  if count == 1 then return failure("Please specify at least one argument for this redis lib call") end
  for at = 2, count do
    if type(message[at]) == "number" then
      message[at] = ("%.17g"):format(message[at])
    elseif type(message[at]) ~= "string" then
      return failure("Lua redis lib command arguments must be strings or integers")
    end
  end
  return ask(message)
end

function redis.pcall(...) return ask_about_command(protocol == 2 and "call2" or "call3", ...) end
function redis.call(...) return raised(redis.pcall(...)) end
function redis.acl_check_cmd(...) return raised(ask_about_command("check", ...)) == 1 end
function redis.replicate_commands() return true end
function redis.breakpoint() return false end
function redis.debug() end

function redis.sha1hex(...)
  if select("#", ...) ~= 1 then error(failure("wrong number of arguments")) end
  return ask({"sha1", (type(...) == "string" or type(...) == "number") and tostring(...) or ""})
end

function redis.status_reply(text, extra)
  return type(text) == "string" and extra == nil and {ok = text} or failure("wrong number or type of arguments")
end

function redis.error_reply(text, extra)
  if type(text) ~= "string" or extra ~= nil then return failure("wrong number or type of arguments") end
  text = text:gsub("^%-", ""):gsub("[\r\n]+$", "")
  return text:find(" ") and {err = text} or failure(text)
end

function redis.setresp(...)
  if select("#", ...) ~= 1 then error(failure("redis.setresp() requires one argument.")) end
  if tonumber(...) ~= 2 and tonumber(...) ~= 3 then error(failure("RESP version must be 2 or 3.")) end
  protocol = tonumber(...)
end

-- All writes are replicated, whatever the flags are.
function redis.set_repl(...)
  if select("#", ...) ~= 1 then error(failure("redis.set_repl() requires two arguments.")) end
  local flags = tonumber(...) or 0
  if flags < 0 or flags > 3 then
    error(failure("Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE."))
  end
end

-- The text is dropped, because users must not fill the log of the gateway.
function redis.log(level, ...)
  if select("#", ...) == 0 then error(failure("redis.log() requires two arguments or more.")) end
  level = tonumber(level) or error(failure("First argument must be a number (log level)."))
  if level < 0 or level > 3 then error(failure("Invalid debug level.")) end
end

-- ---- tasks -----------------------------------------------------------------------------------------------------------

local compiled, compiled_bytes = {}, 0

local function run(sha, keys, arguments, seed)
  if not compiled[sha] then
    if compiled_bytes > COMPILED_BYTES_MAX then compiled, compiled_bytes = {}, 0 end
    local source = ask({"source"})
    local chunk, fault = unless_out_of_memory(globals.loadstring(source, "@user_script"))
    if not chunk then return failure("Error compiling script (new function): " .. fault) end
    compiled[sha], compiled_bytes = {chunk = chunk, source = source}, compiled_bytes + #source + 512
  end
  if not keys then return sha end
  globals.KEYS, globals.ARGV, sandbox.source, protocol = keys, arguments, compiled[sha].source, 2
  math.randomseed(seed)
  local ok, result = unless_out_of_memory(xpcall(compiled[sha].chunk, function(fault)
    local text = is_error(fault) and fault.err or "ERR " .. (type(fault) == "table" and "unknown error" or tostring(fault))
    return {err = text .. " script: " .. sha .. ", on @user_script:" .. sandbox.line() .. "."}
  end))
  sandbox.reset()
  cjson.reset()
  if not ok and not is_error(result) then return failure(tostring(result)) end
  return result == nil and globals.cjson.null or result -- nil would end the message
end

return function()
  local task = ask({"ready"})
  while true do
    local ok, result = pcall(run, unpack(task))
    if not ok then exit_without_memory() end
    task, result = ask({"result", result}), nil
    if collectgarbage("count") > GARBAGE_KB_MAX then collectgarbage() end
  end
end
