-- The functions of the `wrk` table that are written in Lua.

local wrk = ...
local pairs, tostring, type, stdout = pairs, tostring, type, io.stdout

---@return string
local function authority()
  local host = wrk.host:find(":", 1, true) and "[" .. wrk.host .. "]" or wrk.host
  return wrk.port and host .. ":" .. wrk.port or host
end

--- Builds a request. Missing arguments come from the `wrk` table.
---@param method string?
---@param path string?
---@param headers table<string, any>?
---@param body string?
---@return string
function wrk.format(method, path, headers, body)
  headers, body = headers or wrk.headers, body or wrk.body
  local fields = ""
  for name, value in pairs(headers) do
    if name ~= "Host" and name ~= "Content-Length" then
      fields = fields .. name .. ": " .. (type(value) == "string" and value or tostring(value)) .. "\r\n"
    end
  end
  if body then
    body = type(body) == "string" and body or body .. ""
    fields = fields .. "Content-Length: " .. #body .. "\r\n"
  end
  return (method or wrk.method) .. " " .. (path or wrk.path) .. " HTTP/1.1\r\nHost: "
    .. (headers.Host or wrk.headers.Host or authority()) .. "\r\n" .. fields .. "\r\n" .. (body or "")
end

--- The default request.
---@return string
function wrk.request()
  return wrk.format()
end

--- Sets `wrk.addrs` to the addresses of a host that accept a connection.
---@param host string
---@param service string
function wrk.resolve(host, service)
  wrk.addrs = {}
  for _, address in ipairs(wrk.lookup(host, service)) do
    if wrk.connect(address) then
      table.insert(wrk.addrs, address)
    end
  end
end

-- Hooks of the interpreter. The metatable hides them from scripts that iterate over `wrk`.
local hooks = {}
setmetatable(wrk, { __index = hooks })

function hooks.set_default_host()
  wrk.headers.Host = wrk.headers.Host or authority()
end

function hooks.freeze_request()
  local request = wrk.format()
  wrk.request = function()
    return request
  end
end

function hooks.flush_output()
  stdout:flush()
end

_G.wrk, package.loaded.wrk = wrk, wrk
