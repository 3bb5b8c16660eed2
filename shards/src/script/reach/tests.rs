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
            "return redis.call('scan', 0)",
            "local call = redis.call; call = 1; return call('get', KEYS[1])",
            "local call = redis.call; return pcall(call, 'get', 'a')",
            "local f = loadstring('return 1') return f()",
            "return redis.call('get', KEYS[1]",
            "local KEYS = {'b'} return redis.call('get', KEYS[1])",
        ],
    );
}
