//! The clients of a mix. Each takes memory in its own way, and accepts any refusal.

use std::io::{self, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::Ordering::Relaxed;
use std::thread::sleep;
use std::time::Duration;

use base::rng::Rng;
use support::Client;
use support::commands::run_with;
use support::http_client::HttpClient;
use support::resp::request;

use super::{TCP_ROUTE, Target, document};

const TIMEOUT: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(5);
const STALLED_CONNECTIONS: usize = 150;

#[derive(Clone, Copy, Debug)]
pub(super) enum Consumer {
    SmallKeys,
    LargeValues,
    Collections,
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
}

use Consumer::*;

pub(super) const CONSUMERS: [Consumer; 13] = [
    SmallKeys,
    LargeValues,
    Collections,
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

impl Consumer {
    /// Runs until the load ends, and begins anew whenever the node closes a connection.
    pub(super) fn run(self, target: &Target, mut rng: Rng) {
        while target.goes_on() {
            let _ = match self {
                // They could keep the node from ever filling.
                Deletions if !target.is_full.load(Relaxed) => Ok(()),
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
        let mut client = Client::over(connect(target.resp)?)?;
        let mut subscribers = Vec::new();
        if matches!(self, Subscribers) {
            for _ in 0..20 {
                let mut subscriber = connect(target.resp)?;
                subscriber.write_all(&request(&["SUBSCRIBE", "news"]))?;
                subscribers.push(subscriber);
            }
        }

        for _ in (0..200).take_while(|_| target.goes_on()) {
            let requests = self.requests(target, rng);
            client.stream.write_all(&requests.concat())?;
            for _ in &requests {
                client.try_reply()?.ok_or(io::ErrorKind::UnexpectedEof)?;
            }
            if matches!(self, Deletions | Replies | Scripts | Snapshots) {
                sleep(4 * PAUSE);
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
        let words = |line: String| request(&line.split(' ').collect::<Vec<_>>());
        let number = rng.below(4);

        match self {
            SmallKeys => {
                // The sizes shift, so that new keys do not fit into the holes of old ones.
                let value = text(300 + 700 * (target.keys.load(Relaxed) as usize / 30_000 % 5));
                (0..200).map(|_| request(&["SET", &new_key(), &value])).collect()
            }
            LargeValues => {
                let max_len = *rng.pick(&[100_000, 1_000_000, 1_000_000, 20_000_000]);
                vec![request(&["SET", &new_key(), &text(rng.between(30_000, max_len))])]
            }
            Collections => {
                let head = *rng.pick(&["RPUSH list", "SADD set", "HSET hash", "ZADD zset"]);
                let padding = text(400);
                let pair = |_| format!(" {} {}{padding}", rng.below(1 << 30), rng.draw());
                let pairs: String = (0..500).map(pair).collect();
                vec![words(format!("{head}{number}{pairs}"))]
            }
            Deletions => (0..100).map(|_| request(&["DEL", &old_key(rng)])).collect(),
            Replies => {
                let keys: Vec<_> = (0..2_000).map(|_| old_key(rng)).collect();
                let lines = [
                    "KEYS *".to_owned(),
                    format!("MGET {}", keys.join(" ")),
                    format!("LRANGE list{number} 0 -1"),
                    format!("SUNIONSTORE union set0 set{number}"),
                    format!("SORT list{number} ALPHA"),
                    format!("HGETALL hash{number}"),
                    format!("ZPOPMIN zset{number} 20000"),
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
            Subscribers => vec![request(&["PUBLISH", "news", &text(20_000)]); 10],
            Snapshots => vec![request(&["BGSAVE"])],
            Pages | StalledHttp | StalledTcp | Tasks => unreachable!("they send no commands"),
        }
    }
}

fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    Ok(stream)
}

/// Fills the response cache.
fn browse(target: &Target, rng: &mut Rng) -> io::Result<()> {
    let mut client = HttpClient::try_connect(target.http)?;

    while target.goes_on() {
        client.try_get(&format!("/bytes/{}?{}", rng.between(20_000, 400_000), rng.draw()))?;
    }
    Ok(())
}

/// Opens downloads that it never reads.
fn stall(target: &Target, address: SocketAddr, rng: &mut Rng) -> io::Result<()> {
    let mut streams = Vec::new();

    while target.goes_on() && streams.len() < STALLED_CONNECTIONS {
        let mut stream = connect(address)?;
        let _ = stream.write_all(b"GET /close/8000000 HTTP/1.1\r\nHost: a\r\n\r\n");
        streams.push(stream);
        sleep(PAUSE * rng.below(4) as u32);
    }

    for _ in (0..400).take_while(|_| target.goes_on()) {
        sleep(PAUSE);
    }
    Ok(())
}

/// Queues tasks that no worker takes.
fn enqueue(target: &Target) -> io::Result<()> {
    let tasks = format!("{{\"body\": \"{}\"}}\n", "x".repeat(20_000)).repeat(20);

    let output = run_with(target.admin, &["job", "enqueue", "mail", "-f", "-"], &tasks);
    output.good.then_some(()).ok_or(io::ErrorKind::OutOfMemory.into())
}
