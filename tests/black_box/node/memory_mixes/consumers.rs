//! The clients of a mix. Each takes memory in its own way, and accepts any refusal.
//!
//! They parse no replies, so that an unoptimised test leaves the CPU to the node.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::Ordering::Relaxed;
use std::thread::sleep;
use std::time::Duration;

use base::rng::Rng;
use support::commands::run_with;
use support::http_server::{Line, ScriptRequest};
use support::resp::request;

use super::{Phase, TCP_ROUTE, Target, document};

const TIMEOUT: Duration = Duration::from_secs(3);
/// The pause after a refusal, and between the steps of consumers that store nothing.
const PAUSE: Duration = Duration::from_millis(20);
const STALLED_CONNECTIONS: usize = 150;
const DOWNLOAD_BYTES: usize = 2_000_000;

#[derive(Clone, Copy, Debug)]
pub(super) enum Consumer {
    SmallKeys,
    LargeValues,
    Collections,
    LongElements,
    Deletions,
    Replies,
    Scripts,
    Transactions,
    Pages,
    StalledHttp,
    StalledTcp,
    Subscribers,
    Tasks,
    Snapshots,
    /// Commands that `maxmemory` allows, although they take memory.
    Bookkeeping,
    /// Replaces one value again and again, which a full node also accepts.
    Churn,
}

use Consumer::*;

/// The consumers that fill a node with keys.
pub(super) const FILLERS: [Consumer; 4] = [SmallKeys, LargeValues, Collections, LongElements];
pub(super) const CONSUMERS: [Consumer; 14] = [
    SmallKeys,
    LargeValues,
    Collections,
    LongElements,
    Deletions,
    Replies,
    Scripts,
    Transactions,
    Pages,
    StalledHttp,
    StalledTcp,
    Subscribers,
    Tasks,
    Snapshots,
];

pub(super) fn tcp_route(backend: SocketAddr) -> String {
    const GATEWAY: &str = "gateway.networking.k8s.io/v1";
    let port = TCP_ROUTE.rsplit(':').next().expect("a port");
    let listener = format!("{{name: raw, port: {port}, protocol: TCP}}");
    let rule = "{backendRefs: [{name: raw, port: 80}]}";

    [
        document(GATEWAY, "Gateway", "raw", &format!("gatewayClassName: corelane, listeners: [{listener}]")),
        document(GATEWAY, "TCPRoute", "raw", &format!("parentRefs: [{{name: raw}}], rules: [{rule}]")),
        document("v1", "Service", "raw", "ports: [{port: 80}]"),
        format!(
            "---\napiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\n\
             metadata: {{name: raw, labels: {{kubernetes.io/service-name: raw}}}}\naddressType: IPv4\n\
             endpoints: [{{addresses: [127.0.0.1]}}]\nports: [{{port: {}}}]\n",
            backend.port()
        ),
    ]
    .concat()
}

/// The backend. It responds to `/ROUTE/BYTES` with a page that may be cached.
pub(super) fn serve(line: &mut Line, request: &ScriptRequest) -> io::Result<bool> {
    let bytes = request.target.split(['/', '?']).nth(2).and_then(|text| text.parse().ok());
    let bytes: usize = bytes.unwrap_or(0);

    line.head(&format!("Cache-Control: max-age=600\r\nContent-Length: {bytes}\r\n"))?;
    line.write(vec![0; bytes])?;
    Ok(true)
}

impl Consumer {
    /// Runs until the load ends, and begins anew whenever the node closes a connection.
    pub(super) fn run(self, target: &Target, mut rng: Rng) {
        let first_phase = match self {
            SmallKeys | LargeValues | Collections | LongElements | Pages => Phase::Filling,
            // They could keep the node from ever filling.
            Deletions | Replies | Bookkeeping => Phase::Full,
            _ => Phase::HalfFull,
        };

        while target.goes_on() {
            let _ = match self {
                _ if !target.has_reached(first_phase) => Ok(()),
                Pages => browse(target, &mut rng),
                StalledHttp => stall(target, target.http, &mut rng),
                StalledTcp => stall(target, TCP_ROUTE.parse().expect("an address"), &mut rng),
                Tasks => enqueue(target),
                _ => self.send_commands(target, &mut rng),
            };
            sleep(PAUSE);
        }
    }

    fn send_commands(self, target: &Target, rng: &mut Rng) -> io::Result<()> {
        let mut stream = connect(target.resp)?;
        let mut subscribers = Vec::new();
        if matches!(self, Subscribers) {
            for _ in 0..20 {
                let mut subscriber = connect(target.resp)?;
                subscriber.write_all(&request(&["SUBSCRIBE", "news"]))?;
                subscribers.push(subscriber);
            }
        }

        for _ in (0..200).take_while(|_| target.goes_on()) {
            stream.write_all(&self.requests(target, rng).concat())?;
            stream.write_all(b"PING\r\n")?;
            let is_refused = read_until(&mut stream, "+PONG\r\n")?.contains("OOM");

            match self {
                Churn | Snapshots => sleep(5 * PAUSE),
                Deletions | Replies | Scripts | Subscribers => sleep(PAUSE),
                _ if is_refused => sleep(PAUSE),
                _ => {}
            }
        }
        Ok(())
    }

    /// The next pipeline.
    fn requests(self, target: &Target, rng: &mut Rng) -> Vec<Vec<u8>> {
        let new_key = || format!("key{}", target.keys.fetch_add(1, Relaxed));
        let old_key =
            |rng: &mut Rng| format!("key{}", rng.below(1 + target.keys.load(Relaxed) as usize));
        let text = |len: usize| "v".repeat(len);
        let long_text = |rng: &mut Rng, longest: usize| {
            let max_len = *rng.pick(&[100_000, 1_000_000, 1_000_000, longest]);
            text(rng.between(30_000, max_len))
        };
        let words = |line: String| request(&line.split(' ').collect::<Vec<_>>());
        let number = rng.below(4);

        match self {
            SmallKeys => {
                // The sizes shift, so that new keys do not fit into the holes of old ones.
                let value = text(600 + 700 * (target.keys.load(Relaxed) as usize / 20_000 % 5));
                (0..200).map(|_| request(&["SET", &new_key(), &value])).collect()
            }
            LargeValues => vec![request(&["SET", &new_key(), &long_text(rng, 20_000_000)])],
            Collections => {
                let kinds =
                    [("RPUSH", "list"), ("SADD", "set"), ("HSET", "hash"), ("ZADD", "zset")];
                let (command, kind) = *rng.pick(&kinds);
                let padding = text(900);

                let mut args = vec![command.to_owned(), format!("{kind}{number}")];
                for _ in 0..200 {
                    let id = rng.below(1 << 40);
                    args.extend([id.to_string(), format!("{id}{padding}")]);
                }
                vec![request(&args)]
            }
            LongElements => {
                let element = long_text(rng, 12_000_000);
                vec![match number {
                    0 => request(&["RPUSH", "list0", &element]),
                    1 => request(&["XADD", "stream", "*", "field", &element]),
                    2 => request(&["HSET", "hash0", &new_key(), &element]),
                    _ => request(&["HSET", &new_key(), "field", &element]),
                }]
            }
            Deletions => (0..100).map(|_| request(&["DEL", &old_key(rng)])).collect(),
            Replies => {
                let keys: Vec<_> = (0..500).map(|_| old_key(rng)).collect();
                let lines = [
                    "KEYS *".to_owned(),
                    format!("MGET {}", keys.join(" ")),
                    format!("LRANGE list{number} 0 -1"),
                    format!("SUNIONSTORE union set0 set{number}"),
                    format!("SORT list{number} ALPHA"),
                    format!("HGETALL hash{number}"),
                    format!("ZPOPMIN zset{number} 20000"),
                    format!("ZREMRANGEBYRANK zset{number} 0 2000"),
                    format!("DUMP set{number}"),
                    format!("RENAME hash{number} renamed"),
                    format!("COPY {} copy REPLACE", old_key(rng)),
                    format!("APPEND {} x", old_key(rng)),
                ];
                vec![words(rng.pick(&lines).clone())]
            }
            Scripts => {
                let scripts = [
                    "local t = {} for i = 1, 40 do t[i] = string.rep('x', 1e6) .. i end return t",
                    "for i = 1, 50 do redis.call('RPUSH', KEYS[1], string.rep('x', 1e5)) end",
                    "redis.call('LPOP', KEYS[1]) redis.call('RPUSH', KEYS[1], string.rep('x', 3e5))",
                    "return #redis.call('LRANGE', KEYS[1], 0, -1)",
                ];
                let unique = format!("return {} -- {}", rng.draw(), text(50_000));
                vec![
                    request(&["EVAL", *rng.pick(&scripts), "1", &format!("list{number}")]),
                    request(&["SCRIPT", "LOAD", &unique]),
                ]
            }
            Transactions => {
                let value = text(20_000);
                let writes =
                    (0..rng.between(1, 500)).map(|_| request(&["SET", &new_key(), &value]));
                [request(&["MULTI"])]
                    .into_iter()
                    .chain(writes)
                    .chain([request(&["EXEC"])])
                    .collect()
            }
            Subscribers => vec![request(&["PUBLISH", "news", &text(20_000)]); 50],
            Bookkeeping => {
                let line = |_| {
                    let key = old_key(rng);
                    let name = format!("{}{}", text(200), rng.draw());

                    words(match number {
                        0 => format!("RENAME {key} {name}"),
                        1 => format!("EXPIRE {key} 9999"),
                        2 => format!("CL.THROTTLE {name} 10 1 3600"),
                        _ => format!("CL.FETCH {name} 60000"),
                    })
                };
                (0..500).map(line).collect()
            }
            Snapshots => vec![request(&["BGSAVE"])],
            Churn => {
                let replace =
                    [request(&["DEL", "churn"]), request(&["SET", "churn", &text(200_000)])];
                vec![replace.concat(); 20]
            }
            Pages | StalledHttp | StalledTcp | Tasks => unreachable!("they send no commands"),
        }
    }
}

pub(super) fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    Ok(stream)
}

/// Discards the input until it ends with `end`. Returns its last bytes.
pub(super) fn read_until(stream: &mut TcpStream, end: &str) -> io::Result<String> {
    const TAIL_BYTES: usize = 200;
    let mut buffer = [0; 64 << 10];
    let mut tail = Vec::new();

    while !tail.ends_with(end.as_bytes()) {
        let len = stream.read(&mut buffer)?;
        if len == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        tail.extend_from_slice(&buffer[len.saturating_sub(TAIL_BYTES)..len]);
        tail.drain(..tail.len().saturating_sub(TAIL_BYTES));
    }
    Ok(String::from_utf8_lossy(&tail).into_owned())
}

/// Adds some pages to the response cache.
fn browse(target: &Target, rng: &mut Rng) -> io::Result<()> {
    for _ in 0..4 {
        let path = format!("/pages/{}?{}", rng.between(20_000, 400_000), rng.draw());
        let head = format!("GET {path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n");

        let mut stream = connect(target.http)?;
        stream.write_all(head.as_bytes())?;
        io::copy(&mut stream, &mut io::sink())?;
    }
    Ok(())
}

/// Opens downloads that it never reads.
fn stall(target: &Target, address: SocketAddr, rng: &mut Rng) -> io::Result<()> {
    let head = format!("GET /downloads/{DOWNLOAD_BYTES} HTTP/1.1\r\nHost: a\r\n\r\n");
    let mut streams = Vec::new();

    while target.goes_on() && streams.len() < STALLED_CONNECTIONS {
        let mut stream = connect(address)?;
        let _ = stream.write_all(head.as_bytes());
        streams.push(stream);
        sleep(PAUSE / 4 * rng.below(4) as u32);
    }

    for _ in (0..50).take_while(|_| target.goes_on()) {
        sleep(PAUSE);
    }
    Ok(())
}

/// Queues tasks that no worker takes.
fn enqueue(target: &Target) -> io::Result<()> {
    let tasks = format!("{{\"body\": \"{}\"}}\n", "x".repeat(20_000)).repeat(40);

    let output = run_with(target.admin, &["job", "enqueue", "mail", "-f", "-"], &tasks);
    output.good.then_some(()).ok_or(io::ErrorKind::OutOfMemory.into())
}
