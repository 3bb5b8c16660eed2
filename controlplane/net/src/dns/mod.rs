//! Resolves the DNS names of backends for as long as a configuration uses them.
//!
//! Each name is refreshed after its TTL or on request, and keeps its last addresses when a lookup
//! fails. Lookups run on their own thread, which starts with the first name. Only startup and
//! configuration changes wait for DNS, and only briefly.
//!
//! ```text
//! follow(names) -> one task each: lookup -> store -> changed() -> sleep -> lookup ...
//!                                       \-> failed: keep the last addresses, retry soon
//! ```

#![forbid(unsafe_code)]

mod client;
mod lookup;
mod system;

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::runtime::{Builder, Handle};
use tokio::sync::Notify;
use tokio::task::AbortHandle;

use client::LookupError;
use lookup::Lookup;
pub use lookup::{Answer, NamedAddress};
pub use system::ResolvConf;

/// The `tracing` target of this module. It must stay stable, because users' log filters and JSON
/// log consumers depend on it.
const LOG_TARGET: &str = "controlplane::names";

/// Lower bound of the refresh interval, whatever the TTL and however often a refresh is requested.
const SHORTEST: Duration = Duration::from_secs(1);
const MAX_REFRESH_INTERVAL: Duration = Duration::from_secs(300);
/// Retry delay after a failed lookup. It doubles up to [`MAX_RETRY_DELAY`].
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

/// Counters of DNS lookups.
#[derive(Debug, Default)]
pub struct NameStats {
    /// Successful lookups.
    pub answered: AtomicU64,
    /// Failed lookups.
    pub failed: AtomicU64,
    /// Names that have never been resolved.
    pub unresolved: AtomicU64,
}

/// Resolution state of one name.
#[derive(Default)]
struct Known {
    answer: Option<Answer>,
    /// Whether the first lookup has finished, successfully or not.
    is_tried: bool,
    /// Error of the last lookup, if it failed.
    failure: Option<LookupError>,
    task: Option<AbortHandle>,
    /// Ends the task's wait for the TTL.
    refresh: Arc<Notify>,
}

struct Shared {
    names: Mutex<HashMap<String, Known>>,
    /// Notified after each lookup.
    tried: Condvar,
    stats: Arc<NameStats>,
    changed: Box<dyn Fn() + Send + Sync>,
}

/// Keeps a set of DNS names resolved in the background.
pub struct Names {
    /// DNS servers to query instead of those of the system.
    servers: Vec<SocketAddr>,
    shared: Arc<Shared>,
    /// Runtime of the resolver thread, once it has started.
    runtime: Option<Handle>,
    max_ttl: Duration,
}

impl Names {
    /// Creates a resolver without names. `servers`, if not empty, replace the system's DNS servers.
    /// `changed` is called whenever the addresses of a name change.
    #[must_use]
    pub fn new(servers: Vec<SocketAddr>, changed: Box<dyn Fn() + Send + Sync>) -> Self {
        let (names, tried, stats) = (Mutex::default(), Condvar::new(), Arc::default());
        let shared = Arc::new(Shared { names, tried, stats, changed });
        Self { servers, shared, runtime: None, max_ttl: MAX_REFRESH_INTERVAL }
    }

    /// Looks each name up again after at most `max_ttl`, instead of five minutes.
    #[must_use]
    pub fn with_max_ttl(self, max_ttl: Duration) -> Self {
        Self { max_ttl: max_ttl.max(SHORTEST), ..self }
    }

    /// The shared lookup counters.
    #[must_use]
    pub fn stats(&self) -> Arc<NameStats> {
        self.shared.stats.clone()
    }

    /// Starts resolving the `wanted` names in addition to the current ones, and waits until each
    /// has been looked up once or the timeout expires.
    ///
    /// # Errors
    /// The resolver thread cannot be started.
    pub fn follow(&mut self, wanted: &BTreeSet<String>, timeout: Duration) -> io::Result<()> {
        if wanted.is_empty() && self.runtime.is_none() {
            return Ok(());
        }
        let runtime = match &self.runtime {
            Some(runtime) => runtime.clone(),
            None => self.runtime.insert(start()?).clone(),
        };
        let mut names = self.shared.lock();
        for name in wanted {
            let known = names.entry(name.clone()).or_default();
            if known.task.is_none() {
                let lookup = Lookup::new(self.servers.clone());
                let refresh = known.refresh.clone();
                let task = follow(self.shared.clone(), lookup, name.clone(), self.max_ttl, refresh);
                known.task = Some(runtime.spawn(task).abort_handle());
            }
        }
        self.shared.count(&names);
        let end = Instant::now() + timeout;
        let is_open = |(name, known): (&String, &Known)| !known.is_tried && wanted.contains(name);
        while names.iter().any(is_open) {
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero() {
                break;
            }
            let waited = self.shared.tried.wait_timeout(names, left);
            names = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
        Ok(())
    }

    /// Looks `name` up again before its TTL has passed, but at most once a second. Does not wait
    /// for the result.
    pub fn refresh(&self, name: &str) {
        if let Some(known) = self.shared.lock().get(name) {
            known.refresh.notify_one();
        }
    }

    /// Calls [`Self::refresh`] for every name.
    pub fn refresh_all(&self) {
        for known in self.shared.lock().values() {
            known.refresh.notify_one();
        }
    }

    /// Stops resolving all names except `wanted`.
    pub fn retain(&self, wanted: &BTreeSet<String>) {
        let mut names = self.shared.lock();
        names.retain(|name, known| {
            let is_wanted = wanted.contains(name);
            if let (false, Some(task)) = (is_wanted, &known.task) {
                task.abort();
            }
            is_wanted
        });
        self.shared.count(&names);
    }

    /// The current addresses of all resolved names.
    #[must_use]
    pub fn answers(&self) -> HashMap<String, Answer> {
        let names = self.shared.lock();
        names.iter().filter_map(|(name, it)| Some((name.clone(), it.answer.clone()?))).collect()
    }
}

/// Starts the resolver thread, which runs until the process exits.
fn start() -> io::Result<Handle> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();
    let run = move || runtime.block_on(std::future::pending::<()>());
    std::thread::Builder::new().name("names".into()).spawn(run)?;
    Ok(handle)
}

/// Resolves a name repeatedly until the task is aborted.
async fn follow(
    shared: Arc<Shared>,
    mut lookup: Lookup,
    name: String,
    max_ttl: Duration,
    refresh: Arc<Notify>,
) {
    let mut retry = MIN_RETRY_DELAY;
    loop {
        let outcome = lookup.resolve(&name).await;
        let pause = match &outcome {
            Ok((_, ttl)) => {
                retry = MIN_RETRY_DELAY;
                (*ttl).clamp(SHORTEST, max_ttl)
            }
            Err(_) => {
                let pause = retry;
                retry = (2 * retry).min(MAX_RETRY_DELAY);
                pause
            }
        };
        if shared.note(&name, outcome.map(|(answer, _)| answer)) {
            (shared.changed)();
        }

        tokio::time::sleep(SHORTEST).await;
        // A request and the timeout both lead to the next lookup.
        let _ = tokio::time::timeout(pause.saturating_sub(SHORTEST), refresh.notified()).await;
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, HashMap<String, Known>> {
        self.names.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn count(&self, names: &HashMap<String, Known>) {
        let unresolved = names.values().filter(|known| known.answer.is_none()).count();
        self.stats.unresolved.store(unresolved as u64, Ordering::Relaxed);
    }

    /// Records the outcome of a lookup, and returns whether the addresses changed.
    fn note(&self, name: &str, outcome: Result<Answer, LookupError>) -> bool {
        let mut names = self.lock();
        let Some(known) = names.get_mut(name) else { return false };
        known.is_tried = true;
        let counter = if outcome.is_ok() { &self.stats.answered } else { &self.stats.failed };
        counter.fetch_add(1, Ordering::Relaxed);
        let is_new = match outcome {
            Ok(answer) => {
                if known.failure.take().is_some() {
                    tracing::info!(target: LOG_TARGET, "the name {name} can be looked up again");
                }
                let is_new = known.answer.as_ref() != Some(&answer);
                if is_new {
                    tracing::info!(target: LOG_TARGET, "{name} resolves to {}", described(&answer));
                }
                known.answer = Some(answer);
                is_new
            }
            Err(reason) => {
                if known.failure.as_ref() != Some(&reason) {
                    let rest = match &known.answer {
                        Some(_) => "its last addresses stay in use",
                        None => "requests for it get 503 until it can",
                    };
                    tracing::warn!(target: LOG_TARGET, "the name {name} cannot be looked up: {reason}; {rest}");
                }
                known.failure = Some(reason);
                false
            }
        };
        self.count(&names);
        drop(names);
        self.tried.notify_all();
        is_new
    }
}

/// Formats the first addresses for the log.
fn described(answer: &Answer) -> String {
    const MAX_DISPLAYED: usize = 8;
    let all = answer.first.iter().chain(&answer.reserve);
    let displayed = all.clone().take(MAX_DISPLAYED).map(|one| match one.port {
        Some(port) => SocketAddr::new(one.ip, port).to_string(),
        None => one.ip.to_string(),
    });
    let (displayed, count) = (displayed.collect::<Vec<_>>().join(", "), all.count());
    if count > MAX_DISPLAYED {
        format!("{displayed} and {} more", count - MAX_DISPLAYED)
    } else {
        displayed
    }
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;
    use std::sync::atomic::AtomicBool;

    use super::*;

    /// Starts a DNS server that returns one A record, or SERVFAIL while `is_silent` is set.
    fn server(is_silent: Arc<AtomicBool>, ttl: u8) -> SocketAddr {
        let socket = UdpSocket::bind("127.0.0.1:0").expect("a port");
        let at = socket.local_addr().expect("its address");
        std::thread::spawn(move || {
            let mut bytes = [0; 512];
            while let Ok((len, from)) = socket.recv_from(&mut bytes) {
                let mut answer = bytes[..len].to_vec();
                (answer[2], answer[3]) = (0x81, 0x80);
                if is_silent.load(Ordering::Relaxed) {
                    answer[3] |= 2; // SERVFAIL
                } else if answer[len - 3] == 1 {
                    answer[7] = 1;
                    answer.extend_from_slice(&[
                        0xc0, 12, 0, 1, 0, 1, 0, 0, 0, ttl, 0, 4, 10, 0, 0, 7,
                    ]);
                }
                let _ = socket.send_to(&answer, from);
            }
        });
        at
    }

    fn set(names: &[&str]) -> BTreeSet<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn a_refresh_does_not_wait_for_the_ttl_and_has_a_bounded_rate() {
        let mut names = Names::new(vec![server(Arc::default(), 255)], Box::new(|| ()));
        let start = Instant::now();
        let limit = Duration::from_secs(60);
        names.follow(&set(&["shop.test"]), limit).expect("a thread");

        let stats = names.stats();
        while stats.answered.load(Ordering::Relaxed) < 3 {
            assert!(start.elapsed() < limit, "the name is not looked up again");
            names.refresh("shop.test");
            std::thread::sleep(Duration::from_millis(10));
        }

        assert!(start.elapsed() >= 2 * SHORTEST);
    }

    #[test]
    #[ignore = "ci: needs IPv6"]
    fn a_failed_look_up_keeps_the_last_answer() {
        let is_silent: Arc<AtomicBool> = Arc::default();
        let mut names = Names::new(vec![server(is_silent.clone(), 1)], Box::new(|| ()));
        let limit = Duration::from_secs(30);
        names.follow(&set(&["shop.test", "localhost"]), limit).expect("a thread");
        let ip = |text: &str| NamedAddress {
            ip: text.parse().expect("an address"),
            port: None,
            weight: 1,
        };
        let shop = Answer { first: vec![ip("10.0.0.7")], reserve: Vec::new() };
        let own = Answer { first: vec![ip("127.0.0.1")], reserve: vec![ip("::1")] };
        assert_eq!(names.answers()["shop.test"], shop);
        assert_eq!(names.answers()["localhost"], own);
        is_silent.store(true, Ordering::Relaxed);
        let stats = names.stats();
        let end = Instant::now() + limit;
        while stats.failed.load(Ordering::Relaxed) == 0 && Instant::now() < end {
            std::thread::sleep(Duration::from_millis(20));
        }
        assert!(stats.failed.load(Ordering::Relaxed) > 0, "it is asked for again after a second");
        assert_eq!(names.answers()["shop.test"], shop);
        names.follow(&set(&["other.test"]), limit).expect("a thread");
        assert_eq!(names.answers().len(), 2, "the others are still there");
        names.retain(&set(&["other.test"]));
        assert!(names.answers().is_empty());
        assert_eq!(stats.unresolved.load(Ordering::Relaxed), 1);
    }
}
