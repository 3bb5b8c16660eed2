//! Offline tests of Lua scripts: the API, the LuaJIT extensions and error messages.

use std::sync::atomic::{AtomicU32, Ordering};

use super::*;

fn start(source: &str, threads: usize) -> Result<Session, ScriptError> {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    let file = std::env::temp_dir().join(format!("{}-{number}-test.lua", std::process::id()));
    std::fs::write(&file, source).unwrap();
    let script = Script {
        file: Some(file.clone()),
        args: vec!["url".into(), "first".into()],
        request: Request { method: "GET".into(), path: "/p?q".into(), ..Request::default() },
        ..Script::default()
    };
    let session = Session::start(&script, &Target::parse("http://[::1]:81").unwrap(), threads, 1);
    std::fs::remove_file(file).unwrap();
    session
}

fn request(source: &str) -> Result<String, ScriptError> {
    let mut out = Vec::new();
    start(source, 1)?.threads()[0].lock().request(&mut out)?;
    Ok(String::from_utf8(out).unwrap())
}

#[test]
fn requests_are_formatted_from_the_wrk_table() {
    for (source, expected) in [
        ("", "GET /p?q HTTP/1.1\r\nHost: [::1]:81\r\n\r\n"),
        (
            "\u{feff}#!/usr/bin/wrk\r\nwrk.method = 'PUT'\r\nwrk.body = '\\x41'\r\nwrk.headers.A = 1",
            "PUT /p?q HTTP/1.1\r\nHost: [::1]:81\r\nA: 1\r\nContent-Length: 1\r\n\r\nA",
        ),
        (
            "function init(args) wrk.path = '/' .. args[0] .. args[1] .. #args end",
            "GET /urlfirst1 HTTP/1.1\r\nHost: [::1]:81\r\n\r\n",
        ),
        (
            "wrk.headers.Host = 'h' function request() return wrk.format('HEAD', '/x', {}) end",
            "HEAD /x HTTP/1.1\r\nHost: h\r\n\r\n",
        ),
    ] {
        assert_eq!(request(source).unwrap(), expected);
    }
}

#[test]
fn threads_exchange_values_with_setup_and_done() {
    let source = "
        local threads = {}
        function setup(thread)
          threads[#threads + 1] = thread
          thread:set('given', { id = #threads, list = { 'a\\0b' } })
          thread.addr = wrk.lookup('127.0.0.1', 80 + #threads)[1]
        end
        function init()
          seen = ('%d %d %s'):format(given.id, #given.list[1], wrk.thread.addr)
          if wrk.thread:get('given').id == 2 then wrk.thread:stop() end
        end
        function done(summary, latency, requests)
          assert(threads[2]:get('seen') == '2 3 127.0.0.1:82')
          assert(summary.duration == 1e6 and summary.errors.status == 0)
          assert(latency:percentile(99) == 50 and latency.max == 50 and latency[100] == 50)
          assert(#latency == 100 and latency[101] == nil and requests.mean == 0)
          error('all checked')
        end";
    let session = start(source, 2).unwrap();
    let state = |thread: &ScriptThread| (thread.address().port(), thread.is_stopped());
    assert_eq!(session.threads().iter().map(state).collect::<Vec<_>>(), [(81, false), (82, true)]);
    let error = session.finish(&Outcome::without_fault()).unwrap_err().to_string();
    assert!(error.contains("all checked"), "{error}");
}

#[test]
fn extensions_of_luajit_are_available() {
    let source = "
        assert(require('bit') == bit and require('wrk') == wrk)
        assert(bit.band(0xff, 0x3c, 0x0f) == 12 and bit.bnot(0) == -1 and bit.tobit(2^32 + 1) == 1)
        assert(bit.rshift(-1, 28) == 15 and bit.arshift(-16, 2) == -4 and bit.lshift(1, 33) == 2)
        assert(bit.tohex(255) == '000000ff' and bit.tohex(-1, -2) == 'FF')
        assert(string.format('%s %s %d', nil, true, 3) == 'nil true 3')
        assert(('a'):rep(3, ',') == 'a,a,a' and load('return 7')() == 7)
        assert(select(2, xpcall(math.max, print, 1, 2)) == 2)
        math.randomseed(1.5) local first = math.random(2^40, 2^41)
        math.randomseed(1.5) assert(first == math.random(2^40, 2^41) and first >= 2^40)";
    start(source, 1).unwrap();
}

#[test]
fn errors_name_the_file_and_the_line() {
    for (source, expected) in [
        ("\nx = = 1", "test.lua:2:"),
        ("\n\nfunction init() error('no') end", "test.lua:3: no"),
        ("function request()\nreturn nothing.field\nend", "test.lua:2:"),
        ("\nfunction request() return wrk.format({}) end", "test.lua:2 failed"),
        ("\nfunction request() end", "test.lua:2 returned nil"),
        ("\nlocal text = string.format('%d', {})", "test.lua:2: bad argument #2 to 'format'"),
        ("\nrequire('ffi')", "test.lua:2: the module 'ffi' needs LuaJIT"),
        ("goto done ::done::", "has no goto"),
        ("function setup(thread) thread:set('f', print) end", "cannot copy a function"),
        ("function setup(thread) local t = {} t.t = t thread:set('t', t) end", "cyclic"),
    ] {
        let error = request(source).unwrap_err().to_string();
        assert!(error.contains(expected), "{source}: {error}");
    }
}
