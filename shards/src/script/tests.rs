//! Tests of scripts without a store: command calls, killing, resource limits and isolation.

use super::*;
use crate::command::OwnedArgs;
use crate::ids::DbId;
use crate::reply::{Protocol, Reply};
use crate::session::ServerMode;

pub(crate) const LIMITS: Limits = Limits {
    max_memory: DEFAULT_MEMORY_LIMIT,
    protocol: Protocol::Resp2,
    db: DbId(0),
    mode: ServerMode::Standalone,
    read_only: false,
    no_room: false,
    allows_moves: false,
    replica_room: usize::MAX,
    is_replicated: false,
    no_writes: None,
};

fn begin(scripts: &mut Scripts, text: &str) -> ScriptRun {
    let (script, _) = scripts.learn(text.as_bytes(), false).unwrap();
    let args = OwnedArgs::of(&[b"eval", text.as_bytes(), b"1", b"key", b"arg"]);
    scripts.begin(script, &args.as_args(), LIMITS, Nanos(0)).unwrap()
}

fn reply_of(run: ScriptRun) -> String {
    let mut reply = Reply::default();
    run.finish(&mut reply);
    String::from_utf8_lossy(&reply.bytes).replace("\r\n", " ").trim_end().to_string()
}

/// Runs a script to its end; each command that it calls is answered with its name.
fn run(scripts: &mut Scripts, text: &str) -> String {
    let mut run = begin(scripts, text);
    loop {
        match run.advance() {
            ScriptRequest::Done => return reply_of(run),
            ScriptRequest::Pause => {}
            ScriptRequest::Command(spec) => run.reply().bulk(spec.name.as_bytes()),
        }
    }
}

#[test]
fn script_is_suspended_at_a_command_call() {
    let mut scripts = Scripts::new(1);
    let mut run = begin(&mut scripts, "return {redis.call('get', KEYS[1]), ARGV[1]}");
    let ScriptRequest::Command(spec) = run.advance() else { panic!("it calls a command") };
    assert_eq!(spec.name, "get");
    assert_eq!(run.command().0.as_args().at(1), b"key");
    // A second script runs meanwhile, in its own Lua state.
    assert_eq!(super::tests::run(&mut scripts, "return 1"), ":1");
    run.reply().bulk(b"value");
    assert_eq!(run.advance(), ScriptRequest::Done);
    assert_eq!(reply_of(run), "*2 $5 value $3 arg");
}

#[test]
fn tonumber_matches_lua() {
    let mut scripts = Scripts::new(1);
    let mut check = |call: &str, expect: &str| {
        let reply = run(&mut scripts, &format!("return tostring({call})"));
        assert!(reply.contains(expect), "{call}: {reply}");
    };
    check("tonumber('12')", " 12");
    check("tonumber('-12')", " -12");
    check("tonumber('9007199254740993')", " 9.007199254741e+15");
    check("tonumber(' 1.50 ')", " 1.5");
    check("tonumber('0x10')", " 16");
    check("tonumber('007')", " 7");
    check("tonumber(7)", " 7");
    check("10 .. ' ' .. 1e14 - 1 .. ' ' .. 1e14", " 10 99999999999999 1e+14");
    check("0 .. ' ' .. -3 .. ' ' .. 2.5 .. ' ' .. 1 / 0", " 0 -3 2.5 inf");
    check("tonumber('')", " nil");
    check("tonumber('1 2')", " nil");
    check("tonumber({})", " nil");
    check("tonumber('12', 10)", " 12");
    check("tonumber('ff', 16)", " 255");
    check("tonumber(11, 2)", " 3");
    check("tonumber('8', 8)", " nil");
    check("tonumber()", "bad argument #1 to 'tonumber' (value expected)");
    check("tonumber('1', 99)", "bad argument #2 to 'tonumber' (base out of range)");
    check("tonumber({}, 16)", "bad argument #1 to 'tonumber' (string expected, got table)");
    check("tonumber('1', 'x')", "bad argument #2 to 'tonumber' (number expected, got string)");
}

#[test]
fn libraries_check_their_arguments_and_return_all_results() {
    let mut scripts = Scripts::new(1);
    let mut check = |call: &str, expect: &str| {
        let reply = run(&mut scripts, &format!("return table.concat({{{call}}}, ',')"));
        assert!(reply.contains(expect), "{call}: {reply}");
    };
    check("cjson.decode(12), cjson.encode('a/\\0\\n\"b')", r#" 12,"a\/\u0000\n\"b""#);
    check("cjson.decode({})", "bad argument #1 to 'decode' (string expected, got table)");
    check("cjson.encode()", "bad argument #1 to 'encode' (expected 1 argument)");
    check("cjson.encode_number_precision(3), cjson.encode(1 / 3)", " 3,0.333");
    check("cjson.encode(1 / 3)", " 0.33333333333333");
    check("cmsgpack.unpack_limit(cmsgpack.pack(5, 6, 7, 8), '2', 1)", " 3,6,7");
    check("cmsgpack.unpack_one(cmsgpack.pack(5, 6), 1)", " -1,6");
    check("select('#', cmsgpack.unpack(string.rep('a', 7000)))", " 7000");
    check("cmsgpack.unpack_limit('a')", "#2 to 'unpack_limit' (number expected, got no value)");
}

#[test]
#[ignore = "ci: slow"]
fn long_running_script_pauses_and_can_be_killed() {
    for text in [
        "while true do end",
        "while true do pcall(function() while true do end end) end",
        "local f = coroutine.wrap(function() while true do end end) f()",
        "return string.find(string.rep('a', 200), string.rep('a-', 60) .. 'b')",
        "while true do pcall(redis.call, 'get', 'a') end",
        "while true do xpcall(function() while true do end end, function() while true do end end) end",
        "while true do xpcall(error, function() while true do end end) end",
        "local function f(depth) for n = 1, depth > 0 and 50 or 0 do coroutine.wrap(f)(depth - 1) end end f(20)",
        "while true do string.rep('', 2e9) end",
        "while true do string.rep('x', 2e7) end",
        "table.sort({3, 2, 1}, function(a, b) while true do end end)",
        "string.gsub('a', 'a', function() while true do end end)",
    ] {
        let mut scripts = Scripts::new(1);
        let mut run = begin(&mut scripts, text);
        for _ in 0..20 {
            match run.advance() {
                ScriptRequest::Done => panic!("it never ends: {text}"),
                ScriptRequest::Pause => {}
                ScriptRequest::Command(_) => run.reply().null(),
            }
        }
        assert_eq!(scripts.kill(false), Some(true));
        while run.advance() != ScriptRequest::Done {}
        let reply = reply_of(run);
        assert!(reply.contains("Script killed by user with SCRIPT KILL"), "{text}: {reply}");
        assert_eq!(scripts.kill(false), None, "none runs any more");
        assert_eq!(super::tests::run(&mut scripts, "return 1"), ":1", "the state is as before");
    }
}

#[test]
fn script_that_has_written_cannot_be_killed() {
    let mut scripts = Scripts::new(1);
    let mut run = begin(&mut scripts, "redis.call('set', KEYS[1], 1) while true do end");
    assert!(matches!(run.advance(), ScriptRequest::Command(_)));
    run.reply().ok();
    assert_eq!(run.advance(), ScriptRequest::Pause);
    assert_eq!(scripts.kill(false), Some(false));
    assert_eq!(run.advance(), ScriptRequest::Pause);
    drop(run); // aborts the script although it has written
    assert_eq!(super::tests::run(&mut scripts, "return 1"), ":1");
}

#[test]
#[ignore = "all: slow"]
fn memory_is_limited() {
    let mut scripts = Scripts::new(1);
    for text in [
        "local t = {} while true do t[#t + 1] = string.rep('x', 1000000) .. #t end",
        "return string.rep('x', 1000000000)",
        "local s = 'x' while true do s = s .. s end",
        "local t while true do t = {t} end",
        "return cjson.decode('[' .. string.rep('{},', 3000000) .. '1]')",
        "return string.gsub(string.rep('x', 1000000), 'x', string.rep('y', 1000))",
    ] {
        let reply = run(&mut scripts, text);
        assert!(reply.contains("not enough memory"), "{text}: {reply}");
        assert_eq!(run(&mut scripts, "return 1"), ":1");
    }
}

#[test]
#[ignore = "ci: slow"]
fn garbage_of_long_strings_does_not_exhaust_the_memory() {
    let text = "local live, text = {}, string.rep('x', 2e6)
        for i = 1, 20000 do live[i] = {i} end
        for i = 1, 300 do live.last = text .. i end
        return #live";
    assert_eq!(run(&mut Scripts::new(1), text), ":20000");
}

#[test]
#[ignore = "all: slow"]
fn scripts_compile_after_one_has_exhausted_the_memory() {
    let mut scripts = Scripts::new(1);
    // Leaves a string table that later collections shrink.
    run(
        &mut scripts,
        "local t = {} for i = 1, 600000 do t[i] = 'abcdefghijklmnopqrstuvwxyz' .. i end",
    );
    let reply = run(&mut scripts, "local t = {} for i = 1, 1e8 do t[i] = {i} end");
    assert!(reply.contains("not enough memory"), "{reply}");
    assert_eq!(run(&mut scripts, "return 1"), ":1");
}

#[test]
fn deep_recursion_does_not_break_the_state() {
    let mut scripts = Scripts::new(1);
    for text in [
        "local function f() return f() + 1 end return f()",
        "local t = {} for n = 1, 100000 do t = {t} end return t",
        "local t = {} t.t = t return cjson.encode(t)",
        "return cjson.decode(string.rep('[', 100000))",
        "return cmsgpack.unpack(string.rep('\\145', 100000))",
        "local function f() return string.gsub('a', 'a', f) end return f()",
        "local function f() return pcall(f) end return tostring(f())",
        "return loadstring(string.rep('(', 10000))",
        "return loadstring('return ' .. string.rep('{', 10000))",
        "return string.find('a', string.rep('(', 100))",
    ] {
        run(&mut scripts, text);
        assert_eq!(run(&mut scripts, "return 1"), ":1", "{text}");
    }
}

/// A script cannot change the environment of the next one.
#[test]
fn scripts_leave_nothing_behind() {
    let mut scripts = Scripts::new(1);
    for text in [
        "getfenv(0).leaked = 1",
        "getfenv(1).leaked = 1",
        "getfenv(string.format).leaked = 1",
        "getfenv(redis.breakpoint).leaked = 1",
        "getfenv(pcall).leaked = 1",
        "rawset(getfenv(0), 'leaked', 1)",
        "setfenv(0, {})",
        "getmetatable('').__index.leaked = 1",
        "rawset(getmetatable('').__index, 'leaked', 1)",
        "getmetatable(_G).__index = {leaked = 1}",
        "setmetatable(_G, {__index = {leaked = 1}})",
        "local f, t = pairs(redis) rawset(t, 'call', 1)",
        "table.insert(redis, 1)",
        "table.sort(redis, function() end)",
        "ARGV.x = 1 KEYS = {}",
        "collectgarbage('stop')",
    ] {
        run(&mut scripts, text);
        let seen = "return {tostring(rawget(_G, 'leaked')), tostring(rawget(string, 'leaked')), \
                    tostring(ARGV.x), type(redis.call), #KEYS, redis.call('ping')}";
        let expect = "*6 $3 nil $3 nil $3 nil $8 function :1 $4 ping";
        assert_eq!(run(&mut scripts, seen), expect, "{text}");
    }
}

#[test]
fn eval_scripts_are_evicted_in_lru_order() {
    let mut scripts = Scripts::new(1);
    let (loaded, _) = scripts.learn(b"return 'loaded'", true).unwrap();
    let (first, _) = scripts.learn(b"return 'first'", false).unwrap();
    let (second, _) = scripts.learn(b"return 'second'", false).unwrap();
    for n in 2..EVALUATED_MAX {
        scripts.add(Arc::new(Script::read(format!("return {n}").as_bytes()).unwrap()), false);
    }
    scripts.touch(&first.sha);
    assert_eq!(scripts.len(), EVALUATED_MAX + 1);
    scripts.learn(b"return 'one more'", false).unwrap();
    assert_eq!(scripts.len(), EVALUATED_MAX + 1);
    assert!(scripts.get(&second.sha).is_none(), "the least recently used script is evicted");
    assert!(scripts.get(&first.sha).is_some() && scripts.get(&loaded.sha).is_some());
    scripts.flush();
    assert!(scripts.is_empty() && scripts.by_text(b"return 'first'").is_none());
}

#[test]
fn invalid_source_and_bytecode_are_rejected() {
    let mut scripts = Scripts::new(1);
    let refused = scripts.learn(b"a b", false).unwrap_err().text();
    let expect = "ERR Error compiling script (new function): user_script:1: '=' expected near 'b'";
    assert_eq!(refused, expect);
    assert!(scripts.is_empty());
    let compiled = scripts.learn(b"\x1bLuaQ\0\x01\x04\x08\x04\x08\0", false);
    assert!(compiled.is_err(), "bytecode is rejected");
}

#[test]
fn waiting_script_holds_no_lua_state_and_cannot_be_killed() {
    let mut scripts = Scripts::new(1);
    let waiting: Vec<_> = (0..50).map(|_| begin(&mut scripts, "return ARGV[1]")).collect();
    assert_eq!(scripts.kill(false), None);
    for mut run in waiting {
        assert_eq!(run.advance(), ScriptRequest::Done);
        assert_eq!(reply_of(run), "$3 arg");
    }
    assert_eq!(scripts.pool.idle.borrow().len(), 1);
}

#[test]
fn lua_states_of_a_peak_are_kept_until_they_time_out() {
    let mut scripts = Scripts::new(1);
    let text = "return redis.call('get', KEYS[1])";
    let mut suspended: Vec<_> = (0..10).map(|_| begin(&mut scripts, text)).collect();
    suspended.iter_mut().for_each(|run| assert_ne!(run.advance(), ScriptRequest::Done));
    drop(suspended);
    let mut timeout = scripts.expire_idle_states(Nanos::SECOND).expect("a surplus");
    assert_eq!(scripts.pool.idle.borrow().len(), 10);
    assert_eq!(scripts.expire_idle_states(Nanos::SECOND), None, "the timer is set");
    while let Some(next) = scripts.expire_idle_states(timeout) {
        timeout = next;
    }
    assert_eq!(scripts.pool.idle.borrow().len(), 4);
}

#[test]
fn only_a_script_that_has_added_a_unit_ends_for_the_room_of_the_replicas() {
    assert_eq!([8, 0].map(writes_within_replica_room), [41, 20]);
}

/// How many writes of 100 KB a script makes before it fails.
fn writes_within_replica_room(mebibytes: usize) -> usize {
    const MIB: usize = 1 << 20;
    let roomy = || {
        let unit = 2 * MIB as u64;
        Some(base::room::Room { free: 90 * unit, unit, has_mostly_keys: true, kept_for_copies: 0 })
    };
    let mut scripts = Scripts::new(1);
    let text = b"for i = 1, 50 do redis.call('rpush', KEYS[1], string.rep('x', 1e5)) end";
    let (script, _) = scripts.learn(text, false).unwrap();
    let args = OwnedArgs::of(&[b"eval", text, b"1", b"key"]);
    let limits = Limits { replica_room: mebibytes * MIB, ..LIMITS };
    let mut run = scripts.begin(script, &args.as_args(), limits, Nanos(0)).unwrap();

    let mut writes = 0;
    base::room::with_source(roomy, || {
        loop {
            match run.advance() {
                ScriptRequest::Done => break,
                ScriptRequest::Pause => {}
                ScriptRequest::Command(_) => {
                    writes += 1;
                    run.reply().bulk(b"1");
                }
            }
        }
    });

    assert!(reply_of(run).contains("not enough memory"));
    writes
}

#[test]
fn a_long_call_leaves_no_buffer_behind() {
    let mut scripts = Scripts::new(1);
    let text = "local s = ('x'):rep(1e6) return redis.call('exists', s, s, 7, s)";

    assert_eq!(run(&mut scripts, text), "$6 exists");
    assert!(scripts.pool.take().unwrap().exchange().call.memory() < 1_000);
}

#[test]
fn a_long_error_without_room_is_replaced() {
    let no_room = || {
        let unit = 2 << 20;
        Some(base::room::Room { free: 2 * unit, unit, has_mostly_keys: true, kept_for_copies: 0 })
    };

    // With a position, Lua itself would fail to copy the message.
    for ending in ["error(s, 0)", "error({err = s})", "return redis.error_reply(s)"] {
        let mut scripts = Scripts::new(1);
        let mut run =
            begin(&mut scripts, &format!("local s = ('x'):rep(2e6) redis.call('ping') {ending}"));
        while !matches!(run.advance(), ScriptRequest::Command(_)) {}
        run.reply().ok();

        base::room::with_source(no_room, || while run.advance() != ScriptRequest::Done {});
        let reply = reply_of(run);
        assert!(reply.starts_with("-ERR not enough memory"), "{ending}: {reply:.100}");
    }
}
