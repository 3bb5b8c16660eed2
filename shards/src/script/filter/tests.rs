//! The sandbox and the limits of the Lua filter, with a host that records calls.

use super::*;
use crate::script::sha1::digest;

const LIMITS: FilterLimits = FilterLimits { max_steps: 2_000_000, max_memory_bytes: 8 << 20 };

fn engine() -> FilterEngine {
    let functions = [("req.record", 0), ("req.pair", 2), ("res.status", 0)];
    let functions = functions.map(|(name, parameters)| HostFunction { name, parameters });
    FilterEngine::new(functions.into()).unwrap()
}

fn begin(engine: &mut FilterEngine, source: &str, limits: FilterLimits) {
    engine.begin(&digest(source.as_bytes()), source.as_bytes(), 1, limits);
}

fn run(engine: &mut FilterEngine, source: &str) -> Result<Vec<String>, FilterFailure> {
    run_within(engine, source, LIMITS)
}

/// Runs a script, and returns the arguments of its calls. Each call gets the reply 7.
fn run_within(
    engine: &mut FilterEngine,
    source: &str,
    limits: FilterLimits,
) -> Result<Vec<String>, FilterFailure> {
    begin(engine, source, limits);

    let mut calls = Vec::new();
    loop {
        match engine.resume() {
            FilterEvent::Function(_) | FilterEvent::Command(_) => {
                let words: Vec<_> =
                    engine.arguments().from(0).map(String::from_utf8_lossy).collect();
                calls.push(words.join(" "));
                engine.reply().integer(7);
            }
            FilterEvent::Pause => {}
            FilterEvent::Done => return Ok(calls),
            FilterEvent::Failed => return Err(engine.failure()),
        }
    }
}

fn steps_of(engine: &mut FilterEngine, source: &str) -> u64 {
    run(engine, source).unwrap();
    engine.0.peek().filter.meter.steps
}

/// Runs a script up to its first command.
fn first_command(engine: &mut FilterEngine, source: &str) -> CommandKind {
    begin(engine, source, LIMITS);
    loop {
        match engine.resume() {
            FilterEvent::Command(kind) => return kind,
            event => assert_eq!(event, FilterEvent::Pause),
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
        first_command(&mut engine, source);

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

#[test]
fn steps_do_not_depend_on_earlier_runs() {
    let source = "local t = {} for n = 1, 500 do t[n] = {('k' .. n):upper():match('%d+')} end \
                  cjson.decode(cjson.encode(t))";
    let mut engine = engine();
    let steps = steps_of(&mut engine, source);

    for other in ["return", "local t = {} for n = 1, 9000 do t[n] = 'k' .. n end"] {
        run(&mut engine, other).unwrap();
        assert_eq!(steps_of(&mut engine, source), steps);
    }

    let limits = |max_steps| FilterLimits { max_steps, ..LIMITS };
    assert!(run_within(&mut engine, source, limits(steps)).is_ok());
    let failure = run_within(&mut engine, source, limits(steps - 1)).unwrap_err();
    assert_eq!(failure.message, format!("the script needs more than {} steps", steps - 1));
}

#[test]
fn work_is_charged_by_its_size() {
    let mut engine = engine();
    let mut steps_for = |size: usize, work: &str| {
        let setup = format!(
            "local s, t = ('1'):rep({size}), {{}} local json = '\"' .. s .. '\"' \
             for n = 1, {size} / 16 do t[n] = '::1' end"
        );
        let total = steps_of(&mut engine, &format!("{setup} local _ = {work}"));
        total.saturating_sub(steps_of(&mut engine, &setup))
    };

    for work in [
        "s .. 'x'",
        "s < s",
        "s + 1",
        "s:upper()",
        "s:sub(2)",
        "s:byte(1, #t)",
        "s:find('x', 1, true)",
        "s:match('^%d*x')",
        "s:gsub('1', '')",
        "('%q'):format(s)",
        "tonumber(s, 16)",
        "unpack(t)",
        "table.concat(t)",
        "table.insert(t, 1, 1)",
        "table.remove(t, 1)",
        "table.maxn(t)",
        "table.sort(t)",
        "cjson.encode(t)",
        "cjson.decode(json)",
        "cmsgpack.pack(t)",
        "struct.size(('b'):rep(#t))",
        "hash.sha256(s)",
        "hash.hmac_sha256('k', s)",
        "hash.equal(s, s)",
        "redis.sha1hex(s)",
        "base64.encode(s)",
        "url.decode(s)",
        "ip.in_range('::2', t)",
        "req.record(s)",
    ] {
        // Up to 200 instructions at the end of a run are not counted.
        assert!(steps_for(32_768, work) > steps_for(16, work) + 250, "{work}");
    }
}

#[test]
fn one_library_call_ends_at_the_limit() {
    let limits = FilterLimits { max_steps: 100_000, ..LIMITS };
    let mut engine = engine();

    for call in [
        "table.insert, {}, -2e9, 1",
        "string.find, ('a'):rep(2e4), '(.*)%1b'",
        "string.find, ('a'):rep(1e4), '[' .. ('b'):rep(1e4) .. 'a]*c'",
        "string.find, ('a'):rep(4e4), ('a'):rep(2e4) .. 'b', 1, true",
        "function() cjson.encode_sparse_array(false, 0) cjson.encode({[2e9] = 1}) end",
    ] {
        let failure = run_within(&mut engine, &format!("\npcall({call})"), limits).unwrap_err();

        assert_eq!(
            (failure.line, &*failure.message),
            (2, "the script needs more than 100000 steps")
        );
        assert!(engine.0.peek().filter.meter.steps < 2 * limits.max_steps, "{call}");
    }
}

#[test]
fn each_run_has_its_own_limit_of_memory() {
    let mut engine = engine();
    let source = "local t = {} for n = 1, 9 do t[n] = ('x'):rep(1e5) .. n end";

    let small = FilterLimits { max_memory_bytes: 200_000, ..LIMITS };
    let failure = run_within(&mut engine, source, small).unwrap_err();
    assert_eq!(failure.message, "the script needs more than 200000 bytes");
    assert!(run(&mut engine, source).is_ok());
}

#[test]
fn a_write_is_blind_if_its_reply_is_discarded() {
    for (source, kind) in [
        ("local a = redis.call('GET', 'a')", CommandKind::Lookup),
        ("redis.call('FCALL_RO', 'f', 0)", CommandKind::Lookup),
        ("redis.call('INCR', 'a')", CommandKind::BlindWrite),
        ("redis.pcall('PUBLISH', 'a', 1)", CommandKind::BlindWrite),
        ("local a = redis.call('INCR', 'a')", CommandKind::Write),
        ("local a = redis.call('CL.THROTTLE', 'a', 1, 1, 1)", CommandKind::Write),
        ("return redis.call('INCR', 'a')", CommandKind::Write),
        ("pcall(redis.call, 'INCR', 'a')", CommandKind::Write),
        ("redis.call('FCALL', 'f', 0)", CommandKind::Write),
        ("redis.call('RENAME', 'a', 'b')", CommandKind::Write),
        ("redis.call('DEL', 'a')", CommandKind::BlindWrite),
        ("redis.call('DEL', 'a', 'b')", CommandKind::Write),
    ] {
        assert_eq!(first_command(&mut engine(), source), kind, "{source}");
    }
}

#[test]
fn the_count_of_gsub_is_no_argument() {
    let source = "req.pair('a', ('b-c'):gsub('-', '')) req.pair('a', 1)";
    assert_eq!(run(&mut engine(), source).unwrap(), ["a bc", "a 1"]);
}

#[test]
fn urls_are_decoded_and_addresses_matched() {
    for (expression, expected) in [
        ("url.decode('a%2fb+%41%zz%4')", "a/b+A%zz%4"),
        ("url.decode('a+%2B', true)", "a +"),
        ("ip.in_range('10.1.2.3', '10.9.9.9/8')", "true"),
        ("ip.in_range('::ffff:10.1.2.3', {'::1', '10.1.2.3', '::2'})", "true"),
        ("ip.in_range('2001:db8::1', '2001:db8::/32')", "true"),
        ("ip.in_range('2001:db8::1', '::/0')", "true"),
        ("ip.in_range('2001:db8::1', '0.0.0.0/0')", "false"),
        ("ip.in_range('1.2.3.4', '::/0')", "false"),
        ("ip.in_range('11.0.0.0', {'10.0.0.0/8'})", "false"),
        ("ip.in_range('10.0.0.0/8', '10.0.0.0/8') or ip.in_range(nil, '::/0')", "false"),
        ("(pcall(ip.in_range, '10.0.0.1', '10.0.0.0/33'))", "false"),
    ] {
        assert_eq!(value_of(expression), expected, "{expression}");
    }
}
