//! An HTTP load generator whose concurrent clients verify every response.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::eventually;
use super::http_client::{HttpClient, content, difference};

/// Maximum number of failure messages retained per client.
const MAX_FAILURE_MESSAGES: usize = 5;

/// Clients that cycle through a list of paths, each on its own connection, until stopped.
pub struct Load {
    stop: Arc<AtomicBool>,
    good: Arc<AtomicU64>,
    clients: Vec<JoinHandle<Done>>,
}

/// Results of an HTTP load generator run.
#[derive(Debug, Default)]
pub struct Done {
    pub good: u64,
    pub failed: u64,
    /// Messages of the first failures.
    pub reported: Vec<String>,
    /// Request ID, status and body length of each response.
    pub seen: Vec<(String, u16, u64)>,
    /// Response count per backend, by the `X-Server` header.
    pub servers: std::collections::BTreeMap<String, u64>,
}

impl Done {
    pub fn add(&mut self, other: Self) {
        self.good += other.good;
        self.failed += other.failed;
        self.reported.extend(other.reported);
        self.seen.extend(other.seen);
        for (server, count) in other.servers {
            *self.servers.entry(server).or_default() += count;
        }
    }

    fn fail(&mut self, reason: String) {
        self.failed += 1;
        if self.reported.len() < MAX_FAILURE_MESSAGES {
            self.reported.push(reason);
        }
    }

    /// Asserts that no request failed and at least `at_least` succeeded.
    #[track_caller]
    pub fn expect_no_failures(&self, at_least: u64) {
        let Self { good, failed, reported, .. } = self;
        assert_eq!(*failed, 0, "{failed} requests failed, {good} did not: {reported:#?}");
        assert!(*good >= at_least, "only {good} requests were made");
    }
}

/// Requests `path` and verifies the response. Returns whether the connection can be reused.
pub fn request(web: &mut HttpClient, path: &str, done: &mut Done) -> Result<bool, String> {
    let response = web.try_get(path).map_err(|error| format!("GET {path}: {error}"))?;
    let id = response.field("x-request-id").unwrap_or_default().to_owned();
    done.seen.push((id, response.status, response.body.len() as u64));
    if let Some(server) = response.field("x-server") {
        *done.servers.entry(server.to_owned()).or_default() += 1;
    }
    if response.status != 200 {
        return Err(format!("GET {path}: {}\n{}", response.head, response.text()));
    }
    let len = path.rsplit('/').next().and_then(|n| n.parse().ok()).unwrap_or(0);
    match difference(&content(path, len), &response.body) {
        Some(reason) => Err(format!("GET {path}: {reason}")),
        None => Ok(!response.closes()),
    }
}

impl Load {
    /// Starts `clients` threads, each of which sleeps for `pause` between requests.
    pub fn start(addr: SocketAddr, clients: usize, paths: &[&str], pause: Duration) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let good = Arc::new(AtomicU64::new(0));
        let paths: Arc<[String]> = paths.iter().map(|path| (*path).to_owned()).collect();
        let one = |n: usize| {
            let (stop, good, paths) = (stop.clone(), good.clone(), paths.clone());
            std::thread::spawn(move || client(addr, n, &paths, pause, &stop, &good))
        };
        let clients = (0..clients).map(one).collect();
        Self { stop, good, clients }
    }

    /// Returns the number of successful requests so far.
    pub fn good(&self) -> u64 {
        self.good.load(Ordering::Relaxed)
    }

    /// Waits until `more` further requests have succeeded.
    #[track_caller]
    pub fn wait_for(&self, more: u64) {
        let goal = self.good() + more;
        eventually("the load goes on", Duration::from_secs(20), || self.good() >= goal);
    }

    pub fn stop(self) -> Done {
        self.stop.store(true, Ordering::Relaxed);
        let mut all = Done::default();
        for client in self.clients {
            all.add(client.join().expect("a client"));
        }
        all
    }
}

fn client(
    addr: SocketAddr,
    number: usize,
    paths: &[String],
    pause: Duration,
    stop: &AtomicBool,
    good: &AtomicU64,
) -> Done {
    let mut done = Done::default();
    let mut line: Option<HttpClient> = None;
    let mut n = number;
    while !stop.load(Ordering::Relaxed) {
        let mut web = match line.take().map_or_else(|| HttpClient::try_connect(addr), Ok) {
            Ok(web) => web,
            Err(error) => {
                done.fail(format!("connect: {error}"));
                std::thread::sleep(Duration::from_millis(10));
                continue;
            }
        };
        match request(&mut web, &paths[n % paths.len()], &mut done) {
            Ok(continues) => {
                line = continues.then_some(web);
                done.good += 1;
                good.fetch_add(1, Ordering::Relaxed);
            }
            Err(reason) => done.fail(reason),
        }
        n += 1;
        if !pause.is_zero() {
            std::thread::sleep(pause);
        }
    }
    done
}

/// Measures the response times of `clients` that request `path` at a low rate for `time`.
#[track_caller]
pub fn times(addr: SocketAddr, clients: usize, path: &str, time: Duration) -> Vec<Duration> {
    let end = Instant::now() + time;
    let one = move |path: String| {
        let mut web = HttpClient::connect(addr);
        let mut times = Vec::new();
        while Instant::now() < end {
            let start = Instant::now();
            let response = web.get(&path);
            times.push(start.elapsed());
            assert_eq!(response.status, 200, "{}", response.head);
            std::thread::sleep(Duration::from_millis(20));
        }
        times
    };
    let probes: Vec<_> = (0..clients)
        .map(|_| {
            let path = path.to_owned();
            std::thread::spawn(move || one(path))
        })
        .collect();
    let mut times = Vec::new();
    for probe in probes {
        times.extend(probe.join().expect("a client that measures"));
    }
    times
}
