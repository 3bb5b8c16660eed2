-- Turns the sandbox of EVAL into that of the Lua filter.
--
-- Runs once per Lua state. Receives the backing table of the globals, the helpers of the first
-- prelude, and the Rust functions. All tables that scripts see stay read-only.

local globals, internals, native = ...
local protect, checked_all = internals.protect, internals.checked_all

-- With these, a script could change the environment of the next request's script.
for _, name in ipairs {'setfenv', 'getfenv', 'load', 'loadstring'} do
    globals[name] = nil
end

-- Lua counts instructions for each coroutine, so many short ones would escape the limit of steps.
globals.coroutine = nil

-- A collection counts as one instruction, however long it takes.
local collect = globals.collectgarbage
function globals.collectgarbage(what)
    return what == 'count' and collect(what) or 0
end

checked_all(native.string, internals.strings)

-- The host sees each signed text that may contain a path. In a second run for another path, it
-- returns the text of the first run, so that a valid signature covers all readings of its path.
local MAX_SIGNED_BYTES = 128 * 1024
local hash, signed_text = checked_all(native.hash), native.host['hash.signed_text']
native.host['hash.signed_text'] = nil
if signed_text then
    local hmac, find, type = hash.hmac_sha256, string.find, type
    function hash.hmac_sha256(key, text, is_raw)
        local key_type = type(key)
        if (key_type == 'string' or key_type == 'number') and type(text) == 'string'
            and #text <= MAX_SIGNED_BYTES and find(text, '/', 1, true) then
            text = signed_text(key, text) or text
        end
        return hmac(key, text, is_raw)
    end
end
globals.hash = protect(hash)

for _, name in ipairs {'base64', 'url', 'ip'} do
    globals[name] = protect(checked_all(native[name]))
end
globals.redis = protect({call = native.call, pcall = native.pcall, sha1hex = globals.redis.sha1hex})
globals.server = globals.redis

local libraries = {req = {}, res = {}, os = {clock = os.clock}}
for name, host_function in pairs(native.host) do
    local library, field = string.match(name, '^(.-)%.(.*)$')
    libraries[library][field] = host_function
end

-- res.status is a field, and no table may keep it for the next request.
local status = libraries.res.status
libraries.res.status = nil
setmetatable(libraries.res, {__index = function(_, field)
    if field == 'status' then
        local code = status()
        return code
    end
end})

for name, library in pairs(libraries) do
    globals[name] = protect(library)
end
