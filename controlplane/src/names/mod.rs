//! Names of servers behind: what they stand for, followed as long as a configuration has them.
//!
//! Owns the last answer of each name, which stays when a look-up fails, and when it is asked for
//! again: after the time that its records say. Runs on a thread of its own, which is there from the first
//! name on; nobody else waits for a server of DNS, but for a start and a new configuration, a moment.
//!
//! ```text
//! follow(names) -> a task for each: look-up -> answer kept -> changed() -> sleep -> look-up ...
//!                                        \-> failed: the last answer stays, again soon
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
use tokio::task::AbortHandle;

use client::LookupError;
use lookup::Lookup;
pub use lookup::{Answer, NamedAddress, is_service};
pub(crate) use system::ResolvConf;

/// An answer is believed for so long at least, and at the most.
const SHORTEST: Duration = Duration::from_secs(1);
const LONGEST: Duration = Duration::from_secs(300);
/// After a failure, and each time it doubles, up to the other.
const FIRST_RETRY: Duration = Duration::from_secs(1);
const LAST_RETRY: Duration = Duration::from_secs(30);

/// What is counted of look-ups.
#[derive(Debug, Default)]
pub struct NameStats {
    /// Those that had an answer.
    pub answered: AtomicU64,
    /// The others.
    pub failed: AtomicU64,
    /// Names that have never had an answer.
    pub unresolved: AtomicU64,
}

/// What is known of a name.
#[derive(Default)]
struct Known {
    answer: Option<Answer>,
    /// Whether it has been looked up, however that went.
    is_tried: bool,
    /// Why the last look-up has failed, if it has.
    failure: Option<LookupError>,
    task: Option<AbortHandle>,
}

struct Shared {
    names: Mutex<HashMap<String, Known>>,
    /// Rung when a name has been looked up.
    tried: Condvar,
    stats: Arc<NameStats>,
    changed: Box<dyn Fn() + Send + Sync>,
}

/// See the module's text.
pub struct Names {
    /// DNS servers to query instead of those of the system.
    servers: Vec<SocketAddr>,
    shared: Arc<Shared>,
    /// Of the thread, once there is one.
    runtime: Option<Handle>,
}

impl Names {
    /// Follows none yet. `servers` are asked instead of those of the system, if there are any; `changed`
    /// is called whenever a name stands for something else than before.
    #[must_use]
    pub fn new(servers: Vec<SocketAddr>, changed: Box<dyn Fn() + Send + Sync>) -> Self {
        let (names, tried, stats) = (Mutex::default(), Condvar::new(), Arc::default());
        let shared = Arc::new(Shared { names, tried, stats, changed });
        Self { servers, shared, runtime: None }
    }

    /// What is counted.
    #[must_use]
    pub fn stats(&self) -> Arc<NameStats> {
        self.shared.stats.clone()
    }

    /// Follows these names, too, from now on. Waits until each of them has been looked up once, but not for
    /// longer than `patience`.
    ///
    /// # Errors
    /// When there is no thread to be had.
    pub fn follow(&mut self, wanted: &BTreeSet<String>, patience: Duration) -> io::Result<()> {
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
                let task =
                    follow(self.shared.clone(), Lookup::new(self.servers.clone()), name.clone());
                known.task = Some(runtime.spawn(task).abort_handle());
            }
        }
        self.shared.count(&names);
        let end = Instant::now() + patience;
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

    /// Follows no others than these any more.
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

    /// What the names that are followed stand for, as far as that is known.
    #[must_use]
    pub fn answers(&self) -> HashMap<String, Answer> {
        let names = self.shared.lock();
        names.iter().filter_map(|(name, it)| Some((name.clone(), it.answer.clone()?))).collect()
    }
}

/// The thread that looks names up. It ends with the process.
fn start() -> io::Result<Handle> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();
    let run = move || runtime.block_on(std::future::pending::<()>());
    std::thread::Builder::new().name("names".into()).spawn(run)?;
    Ok(handle)
}

/// Looks a name up for as long as it is wanted.
async fn follow(shared: Arc<Shared>, mut lookup: Lookup, name: String) {
    let mut retry = FIRST_RETRY;
    loop {
        let outcome = lookup.resolve(&name).await;
        let pause = match &outcome {
            Ok((_, ttl)) => {
                retry = FIRST_RETRY;
                (*ttl).clamp(SHORTEST, LONGEST)
            }
            Err(_) => {
                let pause = retry;
                retry = (2 * retry).min(LAST_RETRY);
                pause
            }
        };
        if shared.note(&name, outcome.map(|(answer, _)| answer)) {
            (shared.changed)();
        }
        tokio::time::sleep(pause).await;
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

    /// Notes what a look-up has come to, and says whether the name stands for something else now.
    fn note(&self, name: &str, outcome: Result<Answer, LookupError>) -> bool {
        let mut names = self.lock();
        let Some(known) = names.get_mut(name) else { return false };
        known.is_tried = true;
        let counter = if outcome.is_ok() { &self.stats.answered } else { &self.stats.failed };
        counter.fetch_add(1, Ordering::Relaxed);
        let is_new = match outcome {
            Ok(answer) => {
                if known.failure.take().is_some() {
                    tracing::info!("the name {name} can be looked up again");
                }
                let is_new = known.answer.as_ref() != Some(&answer);
                if is_new {
                    tracing::info!("the name {name} stands for {}", described(&answer));
                }
                known.answer = Some(answer);
                is_new
            }
            Err(why) => {
                if known.failure.as_ref() != Some(&why) {
                    let rest = match &known.answer {
                        Some(_) => "its last addresses stay in use",
                        None => "requests for it get 503 until it can",
                    };
                    tracing::warn!("the name {name} cannot be looked up: {why}; {rest}");
                }
                known.failure = Some(why);
                false
            }
        };
        self.count(&names);
        drop(names);
        self.tried.notify_all();
        is_new
    }
}

/// Addresses for the log, not all of very many.
fn described(answer: &Answer) -> String {
    const SHOWN: usize = 8;
    let all = answer.first.iter().chain(&answer.reserve);
    let shown = all.clone().take(SHOWN).map(|one| match one.port {
        Some(port) => SocketAddr::new(one.ip, port).to_string(),
        None => one.ip.to_string(),
    });
    let (shown, count) = (shown.collect::<Vec<_>>().join(", "), all.count());
    if count > SHOWN { format!("{shown} and {} more", count - SHOWN) } else { shown }
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;
    use std::sync::atomic::AtomicBool;

    use super::*;

    /// A server that answers questions for addresses with one, or not at all.
    fn server(is_silent: Arc<AtomicBool>) -> SocketAddr {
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
                    answer
                        .extend_from_slice(&[0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 1, 0, 4, 10, 0, 0, 7]);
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
    fn a_failed_look_up_keeps_the_last_answer() {
        let is_silent: Arc<AtomicBool> = Arc::default();
        let mut names = Names::new(vec![server(is_silent.clone())], Box::new(|| ()));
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
