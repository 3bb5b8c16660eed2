//! Tests a shard on the real drivers that pauses at each yield point. `tests/sanitize-memory` also
//! runs these tests.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

use driver::test_support::kernel_drivers;
use driver::{DriverKind, RECEIVE_BUFFERS};
use routing::config::filters::{Filter, Filters};
use routing::config::input::{Match, Path, Rule};
use routing::config::lua_filter::LuaFilter;
use shards::time::Nanos;

use super::counting::alone;
use super::proxy::{Server, draft, load, load_long, replies, start_backend};

/// The numbers of rounds of [`SCRIPT`] to try, as powers of two.
const ROUND_EXPONENTS: std::ops::RangeInclusive<u32> = 3..=14;

/// Has yield points in Lua's core, its libraries and its collector, and catches errors after them.
const SCRIPT: &str = "
    for round = 1, tonumber(ARGV[1]) do
        local words = {}
        for word in ARGV[2]:gmatch('%a+') do words[#words + 1] = word:upper() end
        table.sort(words, function(a, b) return a < b end)

        local text = table.concat(cjson.decode(cjson.encode(words)), ' ')
        assert(not pcall(error, text))
        redis.call('SET', KEYS[1], (text:gsub(' ', '-')) .. round)
        if round % 8 == 0 then collectgarbage() end
    end
    return redis.call('GET', KEYS[1])";

const FILTER_SCRIPT: &str = "
    assert(not pcall(error, 'caught'))
    return req.respond(200, req.get('path'):gsub('%a+', string.upper) .. ' hello')";

fn lua_rule() -> Rule {
    let filter = LuaFilter {
        request: Some(FILTER_SCRIPT.into()),
        response: None,
        user: None,
        timeout_ns: 60 * Nanos::SECOND.0,
        max_steps: 100_000,
        max_response_steps: 100_000,
        max_memory_bytes: 8 << 20,
        fails_open: false,
        body: None,
    };

    Rule {
        matches: vec![Match { path: Path::Prefix("/lua".into()), ..Match::default() }],
        backends: vec![(1, Some(0))],
        filters: Some(Filters { list: vec![Filter::Lua(filter)], ..Filters::default() }),
        ..Rule::default()
    }
}

fn start(driver: DriverKind) -> Server {
    let mut config = draft(start_backend(), false);
    config.routes[0].rules.push(lua_rule());

    Server::with_config(driver, config, |shard| shard.set_quota_time(Nanos(0)))
}

/// Connects without a read timeout. With one, a read would fail with EINTR when the kernel tears
/// down the ring that `kernel_drivers` has opened on this thread.
fn connect(address: SocketAddr) -> TcpStream {
    let client = TcpStream::connect(address).unwrap();
    client.set_nodelay(true).unwrap();
    client
}

fn bulk(text: &str) -> String {
    format!("${}\r\n{text}\r\n", text.len())
}

fn array(items: &[&str]) -> String {
    format!("*{}\r\n{}", items.len(), items.iter().copied().map(bulk).collect::<String>())
}

/// Runs [`SCRIPT`] in a transaction. The commands after it wait in the same receive buffer.
fn run_pipeline(redis: &mut TcpStream, rounds: u32) {
    let rounds = rounds.to_string();
    let first = "first".repeat(100);
    let second = "second".repeat(100);
    let pipeline = [
        array(&["MULTI"]),
        array(&["EVAL", SCRIPT, "1", "words", &rounds, "pear, fig and apple"]),
        array(&["EXEC"]),
        array(&["MSET", "a", &first, "b", &second]),
        array(&["MGET", "a", "b"]),
    ];
    redis.write_all(pipeline.concat().as_bytes()).unwrap();

    let words = array(&[&format!("AND-APPLE-FIG-PEAR{rounds}")]);
    let expected = format!("+OK\r\n+QUEUED\r\n{words}+OK\r\n{}", array(&[&first, &second]));
    let mut received = vec![0; expected.len()];
    redis.read_exact(&mut received).unwrap();
    assert_eq!(String::from_utf8_lossy(&received), expected);
}

fn request_filter(http: &mut TcpStream) {
    let mut response = Vec::new();
    http.write_all(b"GET /lua/path HTTP/1.1\r\nHost: shop.example\r\n\r\n").unwrap();
    replies(http, 1, &mut response);

    assert!(response.ends_with(b"/LUA/PATH hello"), "{}", String::from_utf8_lossy(&response));
}

/// Sends one request after another while [`run_pipeline`] runs. Returns the highest number of
/// responses between the ends of two turns, nearly all of which must have come from pauses.
fn most_responses_in_a_turn(server: &Server, rounds: u32) -> u32 {
    let mut redis = connect(server.redis);
    let mut http = connect(server.http);
    let mut by_turn = BTreeMap::new();

    std::thread::scope(|scope| {
        let pipeline = scope.spawn(|| run_pipeline(&mut redis, rounds));
        while !pipeline.is_finished() {
            request_filter(&mut http);
            *by_turn.entry(server.control.loop_stats.turns.get()).or_insert(0) += 1;
        }
    });
    by_turn.into_values().max().unwrap_or(0)
}

#[test]
fn with_quota_zero_filters_run_in_the_pauses_of_a_script() {
    let _turn = alone();
    // Enough receives for a driver to reuse each buffer that is not leased.
    let needed = u32::from(RECEIVE_BUFFERS) + 2;

    for driver in kernel_drivers() {
        let server = start(driver);
        // The pauses in which the Lua state is created must not count.
        run_pipeline(&mut connect(server.redis), 1);

        let mut rounds = ROUND_EXPONENTS.map(|exponent| 2_u32.pow(exponent));
        let has_paused = rounds.any(|rounds| most_responses_in_a_turn(&server, rounds) > needed);
        assert!(has_paused, "{driver:?}: no turn had {needed} responses");
    }
}

#[test]
fn with_quota_zero_each_kind_of_request_is_served() {
    let _turn = alone();

    for driver in kernel_drivers() {
        let server = start(driver);
        let mut clients = [(); 4].map(|()| connect(server.http));

        load(&mut clients, 2, 1);
        load(&mut clients, 2, 8);
        load_long(&mut clients, 2);
    }
}
