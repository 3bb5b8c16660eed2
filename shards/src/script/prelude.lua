-- Builds the sandbox of scripts: the libraries of Redis, and read-only globals.
--
-- Runs once per Lua state. Receives the Rust functions, and returns the environment of scripts,
-- its backing table, the library loader, and the helpers for filter/prelude.lua. Everything here is a
-- local, because scripts can inspect the environment of any function.

local native = ...
local error, type, tostring, rawget, rawset, next = error, type, tostring, rawget, rawset, next
local rawpcall, rawpairs = pcall, pairs
local checked, guarded = native.checked, native.guarded
local setmetatable, getmetatable, setfenv, getfenv = setmetatable, getmetatable, setfenv, getfenv
local collectgarbage, concat = collectgarbage, table.concat
local original = getfenv(0)

local READONLY = 'Attempt to modify a readonly table'

-- Read-only proxies, which scripts see in place of the real tables.
local shown = setmetatable({}, {__mode = 'k'})

local function refuse()
    error(READONLY, 2)
end

local function protect(content, seal)
    local face = {}
    shown[face] = content
    setmetatable(face, {__index = content, __newindex = refuse, __metatable = seal or false})
    return face
end

local seal = protect({})

local globals = {}
local environment = protect(globals, seal)

-- Functions written in Rust return an error message or nil, followed by their results.
local function checked_all(functions, more)
    local library = more or {}
    for name, f in rawpairs(functions) do
        library[name] = checked(f)
    end
    return library
end

local function pick(library, names)
    local picked = {}
    for _, name in ipairs(names) do
        picked[name] = library[name]
    end
    return picked
end

for _, name in ipairs {'assert', 'error', 'gcinfo', 'ipairs', 'rawequal', 'select', 'tostring', 'type',
    '_VERSION'} do
    globals[name] = original[name]
end
globals.tonumber = native.converting(original.tonumber)
globals._G = environment

-- As before Redis 7, a script that catches the error of a command gets a string.
globals.pcall = native.pcall
globals.xpcall = native.xpcall

function globals.setmetatable(t, metatable)
    if t ~= nil and shown[t] then
        error(READONLY, 0)
    end
    return setmetatable(t, metatable)
end

function globals.getmetatable(value)
    return getmetatable(value)
end

function globals.rawset(t, key, value)
    if t ~= nil and shown[t] then
        error(READONLY, 0)
    end
    return rawset(t, key, value)
end

function globals.rawget(t, key)
    return rawget(t ~= nil and shown[t] or t, key)
end

function globals.next(t, key)
    return next(t ~= nil and shown[t] or t, key)
end

function globals.pairs(t)
    if t ~= nil and shown[t] then
        local copy = {}
        for key, value in rawpairs(shown[t]) do
            copy[key] = value
        end
        t = copy
    end
    return rawpairs(t)
end

-- The unpack of Lua 5.1 overflows its count on large ranges.
globals.unpack = native.unpack

function globals.collectgarbage(what, ...)
    if what == 'count' or what == 'step' or what == nil or what == 'collect' then
        return collectgarbage(what, ...)
    end
    return 0
end

-- Scripts must reach neither the backing table of their environment nor the real globals.
function globals.getfenv(f)
    if type(f) == 'number' and f > 0 then
        f = f + 1
    end
    local found = getfenv(f or 2)
    if found == original or found == globals then
        return environment
    end
    return found
end

function globals.setfenv(f, t)
    if f == 0 then
        error(READONLY, 2)
    end
    if type(f) == 'number' then
        f = f + 1
    end
    local changed = setfenv(f, t)
    return changed
end

local function load(text, name)
    if type(text) ~= 'string' then
        error("bad argument #1 to 'loadstring' (string expected, got " .. type(text) .. ')', 3)
    end
    local f, why = native.load(text)
    if f then
        return setfenv(f, environment)
    end
    return nil, why
end

function globals.loadstring(text)
    local f, why = load(text)
    return f, why
end

function globals.load(read)
    local parts = {}
    while true do
        local part = read()
        if part == nil or part == '' then
            break
        end
        parts[#parts + 1] = part
    end
    local f, why = load(concat(parts))
    return f, why
end

local strings = pick(string, {'byte', 'char', 'dump', 'format', 'len', 'lower', 'reverse', 'sub', 'upper'})
strings.rep = native.repeating(string.rep)
checked_all(native.patterns, strings)
local match_from = native.match_from

function strings.gmatch(text, pattern)
    local at = 0
    local function advance(failed, first, last, ...)
        if failed then
            error(failed, 3)
        end
        if first then
            at = last > first and last or last + 1
        end
        return ...
    end
    return function()
        return advance(match_from(text, pattern, at))
    end
end

-- string.gsub with a function or a table as the replacement.
local cut = string.sub
local function replace(text, pattern, replacement, most)
    text = tostring(text)
    local parts, at, count = {}, 0, 0
    local anchored = cut(pattern, 1, 1) == '^'
    local is_table = type(replacement) == 'table'
    local function put(failed, first, last, ...)
        if failed then
            error(failed, 4)
        end
        if not first then
            return false
        end
        local value
        if is_table then
            value = replacement[(...)]
        else
            value = replacement(...)
        end
        local whole = cut(text, first + 1, last)
        if not value then
            value = whole
        elseif type(value) ~= 'string' and type(value) ~= 'number' then
            error('invalid replacement value (a ' .. type(value) .. ')', 4)
        end
        parts[#parts + 1] = cut(text, at + 1, first)
        parts[#parts + 1] = value
        count = count + 1
        at = last
        if last == first then
            parts[#parts + 1] = cut(text, last + 1, last + 1)
            at = last + 1
        end
        return at <= #text and not anchored
    end
    while (not most or count < most) and put(match_from(text, pattern, at, true)) do
    end
    parts[#parts + 1] = cut(text, at + 1)
    return concat(parts), count
end
strings.gsub = native.replacing(native.patterns.gsub, replace)

local string_metatable = getmetatable('')
string_metatable.__index = strings
string_metatable.__metatable = protect({__index = protect(strings)})

globals.string = protect(strings)

local tables = pick(table, {'concat', 'foreach', 'foreachi', 'getn', 'maxn'})
for _, name in ipairs {'insert', 'remove', 'sort'} do
    tables[name] = guarded(table[name])
end
globals.table = protect(tables)

local coroutines = pick(coroutine, {'resume', 'running', 'status', 'yield'})
coroutines.create = native.new_coroutine(coroutine.create)
coroutines.wrap = native.new_coroutine(coroutine.wrap)
globals.coroutine = protect(coroutines)
globals.os = protect({clock = os.clock})

local numbers = {}
for name, f in rawpairs(math) do
    numbers[name] = f
end
numbers.random = checked(native.random)
numbers.randomseed = checked(native.randomseed)
globals.math = protect(numbers)

globals.cjson = protect(checked_all(native.cjson, {
    null = native.null, _NAME = 'cjson', _VERSION = '2.1.0',
}))
globals.cmsgpack = protect(checked_all(native.cmsgpack, {
    _NAME = 'cmsgpack', _VERSION = 'lua-cmsgpack 0.4.0',
}))
globals.struct = protect(checked_all(native.struct))
globals.bit = protect(checked_all(native.bit))

local server = native.server
function server.breakpoint()
    return false
end
function server.debug()
end
function server.replicate_commands()
    return true
end
globals.server = protect(server)
globals.redis = globals.server

local strict = {__index = function(_, name)
    error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
end}
setmetatable(globals, strict)

local function reject(why)
    error({err = 'ERR ' .. why})
end

local function is_text(value)
    return type(value) == 'string' or type(value) == 'number'
end

-- The one argument of server.register_function, as a registration and its callback.
local function read_named(named)
    if type(named) ~= 'table' then
        reject('calling server.register_function with a single argument is only applicable to Lua '
            .. 'table (representing named arguments).')
    end
    local entry, callback = {flags = {}}, nil
    for key, value in rawpairs(named) do
        if not is_text(key) then
            reject('named argument key given to server.register_function is not a string')
        end
        key = strings.lower(key)
        if key == 'function_name' or key == 'description' then
            if not is_text(value) then
                reject(key .. ' argument given to server.register_function must be a string')
            end
            entry[key == 'description' and key or 'name'] = tostring(value)
        elseif key == 'callback' then
            if type(value) ~= 'function' then
                reject('callback argument given to server.register_function must be a function')
            end
            callback = value
        elseif key ~= 'flags' then
            reject('unknown argument given to server.register_function')
        elseif type(value) ~= 'table' then
            reject('flags argument to server.register_function must be a table representing function flags')
        else
            for n = 1, #value do
                entry.flags[n] = tostring(value[n])
            end
        end
    end
    if not entry.name then
        reject('server.register_function must get a function name argument')
    elseif not callback then
        reject('server.register_function must get a callback argument')
    end
    return entry, callback
end

local function read_registration(count, name, callback)
    if count == 1 then
        return read_named(name)
    elseif count ~= 2 then
        reject('wrong number of arguments to server.register_function')
    elseif not is_text(name) then
        reject('first argument to server.register_function must be a string')
    elseif type(callback) ~= 'function' then
        reject('second argument to server.register_function must be a function')
    end
    return {name = tostring(name), flags = {}}, callback
end

-- Evaluates a library. Its code sees only a small `server` table, and its functions see all globals.
local function load_library(chunk)
    local callbacks, entries, taken, is_loading = {}, {}, {}, true
    local api = {}
    for name, value in rawpairs(server) do
        if name == 'log' or type(value) ~= 'function' then
            api[name] = value
        end
    end
    function api.register_function(...)
        if not is_loading then
            reject('server.register_function can only be called on FUNCTION LOAD command')
        end
        local entry, callback = read_registration(globals.select('#', ...), ...)
        if taken[strings.lower(entry.name)] then
            reject('Function already exists in the library')
        end
        taken[strings.lower(entry.name)], callbacks[entry.name] = true, callback
        entries[#entries + 1] = entry
    end
    setfenv(api.register_function, environment)
    api = protect(setmetatable(api, strict))
    local visible = setmetatable({server = api, redis = api}, strict)
    local access = {__index = visible, __newindex = refuse, __metatable = seal}
    local face = setmetatable({}, access)
    setfenv(chunk, face)()
    access.__index, shown[face], is_loading = globals, globals, false
    return callbacks, entries
end

-- Gives all functions above the sandbox environment, so that getfenv exposes nothing else.
local function hide(functions)
    for _, f in rawpairs(functions) do
        if type(f) == 'function' then
            rawpcall(setfenv, f, environment)
        end
    end
end
hide(globals)
for face in rawpairs(shown) do
    hide(shown[face])
end

local internals = {protect = protect, checked_all = checked_all, strings = strings}
return environment, globals, load_library, internals
