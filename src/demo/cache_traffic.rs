//! Low-volume Redis traffic for the demo: lookups of products, and an occasional slow command.

use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use redis::{Connection, RedisResult, cmd};

use super::http_traffic::next_pause;

const PRODUCTS: u32 = 2_000;
/// Number of elements in the list that the demo's slow command sorts.
const ORDERS: u32 = 10_000;
const COMMANDS_PER_SECOND: f64 = 60.0;
const MISS_PERCENT: u32 = 12;
const SLOW_COMMAND_INTERVAL: Duration = Duration::from_secs(20);
const TIMEOUT: Duration = Duration::from_secs(30);
const RECONNECT_DELAY: Duration = Duration::from_millis(200);

fn connect(node: SocketAddr) -> RedisResult<Connection> {
    let client = redis::Client::open(format!("redis://{node}"))?;
    let connection = client.get_connection_with_timeout(TIMEOUT)?;
    connection.set_read_timeout(Some(TIMEOUT))?;
    Ok(connection)
}

fn product(number: u32) -> (String, String) {
    let price = fastrand::u32(100..20_000);
    (format!("product:{number}"), format!(r#"{{"name":"Product {number}","cents":{price}}}"#))
}

/// Writes the demo's initial keys: the products, and a list of order totals.
pub(super) fn fill(node: SocketAddr) -> RedisResult<()> {
    let mut connection = connect(node)?;
    cmd("MSET").arg((0..PRODUCTS).map(product).collect::<Vec<_>>()).exec(&mut connection)?;
    let totals: Vec<_> = (0..ORDERS).map(|_| fastrand::u32(100..90_000)).collect();
    cmd("RPUSH").arg("order-totals").arg(totals).exec(&mut connection)
}

/// Starts a client that moves to the next node after each error.
pub(super) fn start(nodes: Vec<SocketAddr>) -> io::Result<()> {
    let started = Instant::now();
    let run = move || {
        for node in nodes.iter().cycle() {
            let _ = send_commands(*node, started);
            std::thread::sleep(RECONNECT_DELAY);
        }
    };
    std::thread::Builder::new().name("cache-traffic".into()).spawn(run).map(drop)
}

fn send_commands(node: SocketAddr, started: Instant) -> RedisResult<()> {
    let connection = &mut connect(node)?;
    cmd("CONFIG").arg(&["SET", "slowlog-log-slower-than", "1000"]).exec(connection)?;
    loop {
        cmd("SORT").arg(&["order-totals", "DESC", "LIMIT", "0", "10"]).exec(connection)?;
        let next_slow_command = Instant::now() + SLOW_COMMAND_INTERVAL;
        while Instant::now() < next_slow_command {
            let (key, value) = product(fastrand::u32(..PRODUCTS));
            if fastrand::u32(..100) < MISS_PERCENT {
                cmd("DEL").arg(&key).exec(connection)?;
            }
            if cmd("GET").arg(&key).query::<Option<Vec<u8>>>(connection)?.is_none() {
                cmd("SET").arg(key).arg(value).exec(connection)?;
            }
            std::thread::sleep(next_pause(COMMANDS_PER_SECOND, started));
        }
    }
}
