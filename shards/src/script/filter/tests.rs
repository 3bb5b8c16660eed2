//! The sandbox and the limits of the Lua filter, with a host that records calls.

use super::*;
use crate::script::sha1::digest;

/// Number of pauses after which the test host stops a script.
const MAX_PAUSES: usize = 2_000;

fn engine() -> FilterEngine {
    FilterEngine::new(vec!["req.record", "res.status"]).unwrap()
}

/// Runs a script, and returns the arguments of its calls. Each call gets the reply 7.
fn run(engine: &mut FilterEngine, source: &str) -> Result<Vec<String>, FilterFailure> {
    engine.begin(&digest(source.as_bytes()), source.as_bytes(), 1);

    let mut calls = Vec::new();
    let mut pauses = 0;
    loop {
        match engine.resume() {
            FilterEvent::Function(_) | FilterEvent::Command => {
                let words: Vec<_> =
                    engine.arguments().from(0).map(String::from_utf8_lossy).collect();
                calls.push(words.join(" "));
                engine.reply().integer(7);
            }
            FilterEvent::Pause if pauses == MAX_PAUSES => engine.stop(),
            FilterEvent::Pause => pauses += 1,
            FilterEvent::Done => return Ok(calls),
            FilterEvent::Failed => return Err(engine.failure()),
        }
    }
}

fn value_of(expression: &str) -> String {
    run(&mut engine(), &format!("req.record(tostring({expression}))")).unwrap().pop().unwrap()
}

#[test]
fn errors_have_their_line() {
    assert_eq!(
        check_syntax(b"local a = 1\nif a then"),
        run(&mut engine(), "\nif a then").map(drop)
    );
    assert_eq!(check_syntax(b"\n\nreturn +").unwrap_err().line, 3);
    assert_eq!(check_syntax(b"return 1"), Ok(()));

    for source in ["\nerror('no')", "\nerror({})", "\nreturn req.record(true)", "\nlocal a = b"] {
        assert_eq!(run(&mut engine(), source).unwrap_err().line, 2, "{source}");
    }
}

#[test]
fn nothing_outlives_a_run() {
    let mut engine = engine();
    for source in [
        "secret = 1",
        "req.secret = 1",
        "res.status = 1",
        "rawset(hash, 'equal', 1)",
        "table.insert(redis, 1)",
        "getmetatable('').__index.secret = 1",
        "setmetatable(base64, {})",
        "setfenv(1, {})",
        "getfenv(1)",
        "load(tostring)",
        "loadstring('')",
    ] {
        assert!(run(&mut engine, source).is_err(), "{source}");
    }

    let draw = "req.record(math.random(1000000))";
    let first = run(&mut engine, draw);
    run(&mut engine, "math.randomseed(42)").unwrap();
    assert_eq!(run(&mut engine, draw), first);
}

#[test]
#[ignore = "ci: slow"]
fn a_script_cannot_catch_its_end() {
    let mut engine = engine();
    for source in [
        "while true do pcall(function() while true do end end) end",
        "xpcall(function() while true do end end, function() while true do end end)",
        "coroutine.wrap(function() end)()",
        "while true do collectgarbage() end",
        "pcall(string.rep, 'x', 1e9) req.record('caught')",
        "pcall(function() local s = 'x' while true do s = s .. s end end)",
        "local s = ('x'):rep(1e5) pcall(string.gsub, s, '.', s)",
        "local s, t = ('x'):rep(1e6), {} for n = 1, 99 do t[n] = s end pcall(req.record, unpack(t))",
        "local s, t = ('x'):rep(1e6), {} for n = 1, 99 do t[n] = s end pcall(cjson.encode, t)",
    ] {
        assert_eq!(run(&mut engine, source).map_err(|it| it.line), Err(1), "{source}");
        assert_eq!(run(&mut engine, "req.record(#('x'):rep(3e6))").unwrap(), ["3000000"]);
    }
    assert_eq!(value_of("(''):rep(2e9) .. ('ab'):rep(3) .. ('c'):rep(-1)"), "ababab");
}

#[test]
fn commands_that_block_or_change_the_connection_are_rejected() {
    let mut engine = engine();
    let mut is_sent = |words: &str| {
        let source = format!("redis.pcall('{}')", words.replace(' ', "', '"));
        !run(&mut engine, &source).unwrap().is_empty()
    };

    for allowed in
        ["GET a", "FCALL f 0", "CL.THROTTLE a 1 1 1", "XREAD STREAMS a 0", "TIME", "PUBLISH a b"]
    {
        assert!(is_sent(allowed), "{allowed}");
    }
    for rejected in [
        "BLPOP a 0",
        "XREAD BLOCK 0 STREAMS a $",
        "WAIT 1 0",
        "MULTI",
        "WATCH a",
        "SUBSCRIBE a",
        "SELECT 1",
        "AUTH a b",
        "HELLO 3",
        "RESET",
        "READONLY",
        "CLIENT REPLY OFF",
        "EVAL 1 0",
        "FUNCTION FLUSH",
        "CONFIG SET a b",
        "ACL SETUSER a",
        "MONITOR",
        "SHUTDOWN",
        "NOSUCH",
    ] {
        assert!(!is_sent(rejected), "{rejected}");
    }
}

#[test]
fn a_table_becomes_names_and_values() {
    let calls = run(&mut engine(), "req.record(302, nil, {Link = {'a', 2}})").unwrap();
    assert_eq!(calls, ["302  Link a Link 2"]);
    assert_eq!(value_of("res.status + 1"), "8");
}

#[test]
fn whole_numbers_keep_their_digits() {
    let source = "req.record(2^53, -123456789012345, 0.1, {a = 1e15}) redis.call('GET', 2^53)";
    assert_eq!(
        run(&mut engine(), source).unwrap(),
        ["9007199254740992 -123456789012345 0.1 a 1000000000000000", "GET 9007199254740992"]
    );
}

#[test]
fn false_counts_as_nil() {
    let source = "req.record('a', false) req.record(404, false, {b = false, c = 1})";
    assert_eq!(run(&mut engine(), source).unwrap(), ["a", "404  c 1"]);
}

#[test]
fn a_script_that_is_stopped_in_a_command_has_a_line() {
    for source in ["\nredis.call('PING')", "\npcall(redis.call, 'PING')\nlocal a = 1"] {
        let mut engine = engine();
        engine.begin(&digest(source.as_bytes()), source.as_bytes(), 1);
        while engine.resume() != FilterEvent::Command {}

        engine.stop();
        assert_eq!(engine.failure().line, 2, "{source}");
    }
}

/// The vectors are those of FIPS 180-4, RFC 4231 and RFC 4648.
#[test]
fn digests_match_their_standards() {
    for (expression, expected) in [
        ("hash.sha256('abc')", "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"),
        (
            "hash.hmac_sha256('Jefe', 'what do ya want for nothing?')",
            "5bdcc146bf60754e6a042426089575c75a003f089d2739839dec58b964ec3843",
        ),
        (
            "hash.hmac_sha256(('\\170'):rep(131), 'Test Using Larger Than Block-Size Key - Hash Key First')",
            "60e431591ee0b67f0d8a26aacbf5b77f8e0bc6213728c5140546040f0ee37f54",
        ),
        ("#hash.sha256('abc', true)", "32"),
        ("hash.equal('ab', 'ab')", "true"),
        ("hash.equal('ab', 'ac') or hash.equal('ab', 'a') or hash.equal(nil, nil)", "false"),
        ("base64.encode('fooba')", "Zm9vYmE="),
        ("base64.encode_url('\\255\\255')", "__8"),
        ("base64.decode('Zm9vYmE') .. #base64.decode('__8=')", "fooba2"),
        ("base64.decode('!')", "nil"),
    ] {
        assert_eq!(value_of(expression), expected, "{expression}");
    }
}
