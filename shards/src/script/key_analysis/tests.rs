//! Tests of the static key analysis.

use super::*;

#[track_caller]
fn check(reach: Reach, scripts: &[&str]) {
    for script in scripts {
        assert_eq!(Reach::of(script.as_bytes()), reach, "{script}");
    }
}

/// The lock release script of redis-py and similar clients.
const RELEASE: &str = "
    local token = redis.call('get', KEYS[1])
    if not token or token ~= ARGV[1] then
        return 0
    end
    redis.call('del', KEYS[1])
    return 1
";

#[test]
fn recognizes_scripts_that_use_only_declared_keys() {
    check(
        Reach::Keys,
        &[
            "return 1",
            RELEASE,
            "return redis.call('set', KEYS[1], ARGV[1], 'px', ARGV[2])",
            "return redis.call('del', unpack(KEYS))",
            "return redis.call('hset', KEYS[1], unpack(ARGV))",
            "return redis.call('mget', KEYS[1], KEYS[#KEYS])",
            "local k, n = KEYS[1], tonumber(ARGV[1]) redis.call('incrby', k, n) return n",
            "for _, key in ipairs(KEYS) do redis.call('del', key) end",
            "local call = redis.call; call('set', KEYS[1], 'x') return call('get', KEYS[1])",
            "return redis.call('zunionstore', KEYS[1], 2, KEYS[2], KEYS[3])",
            "return server.pcall('nope', ARGV[1])",
            "local t = {a = 1, ['b'] = 2, f()} t.a = 3; t['b'] = 4 return redis.call('time')",
            "local f = function(a) if a then return a end end return redis.call('get', KEYS[f(1)])",
        ],
    );
    check(Reach::KeysAndChannels, &["redis.call('incr', KEYS[1]) redis.call('publish', 'a', 'b')"]);
}

#[test]
fn unrecognized_code_may_access_any_key() {
    check(
        Reach::Anything,
        &[
            "return redis.call('get', 'a')",
            "return redis.call('get', ARGV[1])",
            "return redis.call('get', KEYS[1] .. ':x')",
            "return redis.call(ARGV[1], KEYS[1])",
            "return redis.call('g\\101t', 'a')",
            "return redis.call([[get]], 'a')",
            "return redis.call(unpack(ARGV))",
            "local function unpack() return 'a' end return redis.call('del', unpack(KEYS))",
            "return redis.call('del', unpack(KEYS and ARGV))",
            "local _, t = ipairs(KEYS) t[1] = 'a' return redis.call('del', KEYS[1])",
            "for _, key in ipairs(KEYS), ARGV, 0 do redis.call('del', key) end",
            "return redis['call']('get', 'a')",
            "local r = redis return r.call('get', 'a')",
            "local k = KEYS[1] k = 'b' return redis.call('get', k)",
            "local k = KEYS[1] local function f(k) return redis.call('get', k) end return f('a')",
            "local k = KEYS[1] for k = 1, 2 do redis.call('get', k) end",
            "local a, k = 1, KEYS[1] a, k = 2, 'b' return redis.call('get', k)",
            "KEYS[1] = 'b' return redis.call('get', KEYS[1])",
            "local t = KEYS t[1] = 'b' return redis.call('get', KEYS[1])",
            "table.insert(KEYS, 1, 'b') return redis.call('get', KEYS[1])",
            "return redis.call('del', KEYS[1], unpack(ARGV))",
            "return redis.call('mset', KEYS[1], unpack(ARGV))",
            "return redis.call('rename', KEYS[1], ARGV[1])",
            "return redis.call('zunionstore', KEYS[1], #KEYS, KEYS[2])",
            "return redis.call('dbsize')",
            "return redis.call('sort_ro', KEYS[1], 'by', 'weight:*')",
            "return redis.call('scan', 0)",
            "local call = redis.call; call = 1; return call('get', KEYS[1])",
            "local call = redis.call; return pcall(call, 'get', 'a')",
            "local f = loadstring('return 1') return f()",
            "return redis.call('get', KEYS[1]",
            "local KEYS = {'b'} return redis.call('get', KEYS[1])",
        ],
    );
}

/// Asserts that in each of `libraries`, the key analysis finds that the function `f` can access
/// exactly `reach`.
#[track_caller]
fn check_function(reach: Reach, libraries: &[&str]) {
    for library in libraries {
        let found = Reach::of_functions(library.as_bytes()).get(&b"f"[..]).copied();
        assert_eq!(found.unwrap_or(Reach::Anything), reach, "{library}");
    }
}

#[test]
fn recognizes_functions_that_use_only_declared_keys() {
    check_function(
        Reach::Keys,
        &[
            "redis.register_function('f', function() return 1 end)",
            "redis.register_function('f', function(k, a) return redis.call('get', k[1]) end)",
            "server.register_function('f', function(KEYS) redis.call('del', unpack(KEYS)) end)",
            "local function f(keys) local key = keys[1] return redis.call('incr', key) end
             redis.register_function('f', f)",
            "local get = function(keys) return redis.call('get', keys[1]) end
             redis.register_function{function_name = 'f', callback = get, flags = {'no-writes'}}",
            "redis.register_function({callback = function(keys) end, function_name = 'f'})",
            "local function twice(n) return 2 * n end
             redis.register_function('g', function(KEYS, args) redis.call('get', args[1]) end)
             redis.register_function('f', function(keys) redis.call('set', keys[1], twice(1)) end)",
            "redis.register_function('f', function(keys, args)
                 table.sort(args, function(a, b) return a > b end)
                 while redis.call('lpop', keys[1]) do end
             end)",
        ],
    );
}

#[test]
fn unrecognized_functions_may_access_any_key() {
    check_function(
        Reach::Anything,
        &[
            "redis.register_function('f', function(keys, args) redis.call('get', args[1]) end)",
            "redis.register_function('f', function(keys, keys) redis.call('get', keys[1]) end)",
            "redis.register_function('f', function(k) k[1] = 'a' redis.call('get', k[1]) end)",
            "redis.register_function('f' .. '', function() end)",
            "redis.register_function('f', function() while true do end end)",
            "local KEYS = {'a'}
             redis.register_function('f', function(keys) redis.call('get', KEYS[1]) end)",
            "local function get(keys) return redis.call('get', keys[1]) end
             redis.register_function('f', function(keys) return get({'a'}) end)",
            "local function f(keys) redis.call('get', keys[1]) f({'a'}) end
             redis.register_function('f', f)",
            "local function g() redis.call('get', 'a') end redis.register_function('g', g)
             redis.register_function('f', function() g() end)",
            "local t = {} redis.register_function('g', function() t.call = redis.call end)
             redis.register_function('f', function() t.call('get', 'a') end)",
            "local t = {} redis.register_function('f', function(keys)
                 local key = keys[1]
                 if t.last then t.last() end
                 t.last = function() redis.call('get', key) end
             end)",
            "if 1 > 2 then redis.register_function('f', function() end)
             else redis.register_function('f', function() redis.call('get', 'a') end) end",
        ],
    );
}
