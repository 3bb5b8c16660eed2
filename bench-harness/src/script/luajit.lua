-- Extensions of LuaJIT that scripts for wrk rely on, on top of Lua 5.1.

local host = ...
local pcall, select, tostring, type, unpack = pcall, select, tostring, type, unpack
local format, rep, log, exit = string.format, string.rep, math.log, os.exit
local load_pieces, xpcall_without_arguments = load, xpcall

-- `%s` takes any value.
function string.format(...)
  local ok, result = pcall(format, ...)
  if ok then
    return result
  end
  local count, values = select("#", ...), { ... }
  for index = 2, count do
    if type(values[index]) ~= "number" then
      values[index] = tostring(values[index])
    end
  end
  ok, result = pcall(format, unpack(values, 1, count))
  if not ok then
    error((result:gsub("'%?'", "'format'")), 2)
  end
  return result
end

function string.rep(text, count, separator)
  if separator and count > 0 then
    return rep(text .. separator, count - 1) .. text
  end
  return rep(text, count)
end

function math.log(value, base)
  return base and log(value) / log(base) or log(value)
end

function os.exit(status)
  exit(status == false and 1 or tonumber(status) or 0)
end

function _G.xpcall(body, handler, ...)
  local count, values = select("#", ...), { ... }
  return xpcall_without_arguments(function()
    return body(unpack(values, 1, count))
  end, handler)
end

function _G.load(chunk, name, _, environment)
  local loaded, message = (type(chunk) == "string" and loadstring or load_pieces)(chunk, name)
  if not loaded then
    return nil, message
  end
  return environment and setfenv(loaded, environment) or loaded
end

-- Other files get the same string escapes as the script itself.
function _G.loadfile(path)
  local text, message = host.read_source(path)
  if not text then
    return nil, message
  end
  return loadstring(text, "@" .. path)
end

function _G.dofile(path)
  return assert(loadfile(path))()
end

package.loaders[2] = function(name)
  local tried = ""
  for template in package.path:gmatch("[^;]+") do
    local path = template:gsub("%?", (name:gsub("%.", "/")))
    local text = host.read_source(path)
    if text then
      return assert(loadstring(text, "@" .. path))
    end
    tried = tried .. "\n\tno file '" .. path .. "'"
  end
  return tried
end

package.path = package.path .. ";/usr/share/lua/5.1/?.lua;/usr/share/lua/5.1/?/init.lua;"
  .. host.directory .. "/?.lua"
package.cpath = package.cpath .. ";/usr/lib/" .. host.architecture .. "-linux-gnu/lua/5.1/?.so"
  .. ";/usr/lib/lua/5.1/?.so;/usr/lib64/lua/5.1/?.so"

package.preload["table.new"] = function()
  return function()
    return {}
  end
end

package.preload["table.clear"] = function()
  return function(values)
    for key in pairs(values) do
      values[key] = nil
    end
  end
end

function package.preload.ffi()
  error("the module 'ffi' needs LuaJIT, and scripts run in Lua 5.1", 3)
end

_G.bit, package.loaded.bit = host.bit, host.bit
math.random, math.randomseed = host.random, host.randomseed

if host.prints_to_stderr then
  io.stdout = io.stderr
  io.output(io.stderr)
  function _G.print(...)
    for index = 1, select("#", ...) do
      io.stderr:write(index > 1 and "\t" or "", tostring((select(index, ...))))
    end
    io.stderr:write("\n")
  end
end
