//! Keeps a certificate for each host name of the routes. The standalone node or the cluster's
//! leader places the ACME orders.
//!
//! Each order has its own thread, so that a slow or failing name does not delay the others.

mod store;

use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use std::{fmt, io};

use net::acme::schedule::{failure, renewal_time};
use net::acme::{AcmeChange, AcmeSettings, AcmeState, AcmeStore, Failure, Issuer, unix_now};
use net::runtime::start_runtime;

use super::{ControlPlane, lock};
use store::Store;

const TICK: Duration = Duration::from_millis(200);
/// How often a follower checks that the leader can order certificates.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(60);
const MAX_PARALLEL_ORDERS: usize = 16;
/// Default interval between requests for a certificate's renewal window (ARI), in seconds.
const RENEWAL_INFO_INTERVAL: u64 = 6 * 3_600;
const MIN_RENEWAL_INFO_INTERVAL: u64 = 60;
const MAX_RENEWAL_INFO_INTERVAL: u64 = 24 * 3_600;
/// Seconds to wait before asking for the renewal window (ARI) of a just-renewed certificate.
/// Prevents a renewal loop if the CA always suggests a time in the past.
const REPLACEMENT_GRACE: u64 = 3_600;

/// A callback that passes the ACME state to the data path, and returns whether it is now served.
pub type ServeState = Box<dyn Fn(Arc<AcmeState>) -> bool + Send + Sync>;

/// The host names that need a certificate. Clones share them.
#[derive(Clone, Default)]
pub struct AcmeNames(Arc<Mutex<Arc<BTreeSet<String>>>>);

impl AcmeNames {
    /// Replaces the host names that need a certificate.
    pub fn set(&self, names: BTreeSet<String>) {
        *lock(&self.0) = Arc::new(names);
    }

    /// The host names that currently need a certificate.
    #[must_use]
    pub fn get(&self) -> Arc<BTreeSet<String>> {
        lock(&self.0).clone()
    }
}

impl fmt::Debug for AcmeNames {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.get().fmt(f)
    }
}

impl ControlPlane {
    /// Starts the thread that gets certificates for `names`, and stores them in `directory`.
    ///
    /// # Errors
    /// If the stored state is unreadable, or a thread cannot start.
    pub fn start_acme(
        self: &Arc<Self>,
        settings: AcmeSettings,
        directory: Option<PathBuf>,
        names: AcmeNames,
        serve: ServeState,
    ) -> io::Result<()> {
        let stored =
            directory.as_deref().map(AcmeState::read).transpose().map_err(io::Error::other)?;
        let mut stored = stored.unwrap_or_default();
        stored.challenges.clear();
        let manager = Arc::new(Manager {
            store: Store::new(self.clone(), directory, stored, serve),
            issuer: Issuer::new(settings, start_runtime("acme-io")?),
            names,
            started: Instant::now(),
            advice: Mutex::default(),
        });
        thread::Builder::new().name("acme".into()).spawn(move || manager.run()).map(drop)
    }
}

struct Manager {
    store: Store,
    issuer: Issuer,
    names: AcmeNames,
    /// When the manager started.
    started: Instant,
    advice: Mutex<HashMap<String, RenewalInfo>>,
}

/// The CA's suggested renewal time (ARI) for one certificate, which `received` identifies by the
/// time it was obtained. All times are Unix seconds.
#[derive(Clone, Copy)]
struct RenewalInfo {
    received: u64,
    renew_at: Option<u64>,
    next_check: u64,
}

impl RenewalInfo {
    /// Whether the next check is not due. A clock that was ahead must not delay it.
    fn is_current(self, now: u64) -> bool {
        now < self.next_check && self.next_check <= now + MAX_RENEWAL_INFO_INTERVAL
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Task {
    Order,
    CheckRenewalWindow,
}

impl Manager {
    fn run(self: Arc<Self>) {
        // By name without a wildcard, since `*.a.com` and `a.com` have the same TXT record.
        let mut running: HashMap<String, JoinHandle<()>> = HashMap::new();
        let mut leader_checked = Instant::now();
        loop {
            self.store.refresh();
            running.retain(|_, thread| !thread.is_finished());
            if self.store.is_leader() {
                let names = self.names.get();
                self.remove_unused(&names);
                for name in names.iter() {
                    let domain = name.trim_start_matches("*.");
                    if running.len() < MAX_PARALLEL_ORDERS
                        && !running.contains_key(domain)
                        && let Some(task) = self.due(name)
                    {
                        running
                            .extend(self.spawn(task, name.clone()).map(|it| (domain.into(), it)));
                    }
                }
            } else if leader_checked.elapsed() >= LEADER_CHECK_INTERVAL {
                leader_checked = Instant::now();
                let is_due =
                    self.names.get().iter().any(|name| self.due(name) == Some(Task::Order));
                if is_due && self.store.leader_lacks_acme() {
                    tracing::error!(
                        "--acme: certificates are due, but the leader runs without --acme; add it on all nodes"
                    );
                }
            }
            thread::sleep(TICK);
        }
    }

    fn spawn(self: &Arc<Self>, task: Task, name: String) -> Option<JoinHandle<()>> {
        let manager = self.clone();
        let run = move || match task {
            Task::Order => manager.order(&name),
            Task::CheckRenewalWindow => manager.check_renewal_window(&name),
        };
        thread::Builder::new().name("acme-order".into()).spawn(run).ok()
    }

    /// Commits the ACME accounts and certificates that only this node has to its cluster, and
    /// forgets the host names that are not in `names`. An unexpired certificate is kept, since its
    /// route may come back.
    fn remove_unused(&self, names: &BTreeSet<String>) {
        let (state, now) = (self.store.state(), unix_now());
        let expired =
            state.certificates.iter().filter(|(_, it)| it.not_after < now).map(|(name, _)| name);
        let unused = expired.chain(state.failures.keys()).filter(|name| !names.contains(*name));
        let unused = unused.map(|name| AcmeChange::Unused { name: name.clone(), now });
        // After an error, the next tick tries again.
        let mut changes = self.store.missing_in_cluster().into_iter().chain(unused);
        let _ = changes.try_for_each(|change| self.store.commit(change));
    }

    fn advice(&self, name: &str, received: u64) -> Option<RenewalInfo> {
        lock(&self.advice).get(name).copied().filter(|advice| advice.received == received)
    }

    fn due(&self, name: &str) -> Option<Task> {
        let (state, now, directory) =
            (self.store.state(), unix_now(), &self.issuer.settings.directory);
        let started = raft::now_ms().saturating_sub(self.started.elapsed().as_millis() as u64);
        if failure(&state, name, directory).is_some_and(|it| it.is_waiting(started / 1_000, now)) {
            return None;
        }
        let Some(certificate) =
            state.certificates.get(name).filter(|it| it.directory == *directory)
        else {
            return Some(Task::Order);
        };
        match self.advice(name, certificate.received) {
            advice if now >= renewal_time(certificate, advice.and_then(|it| it.renew_at), now) => {
                Some(Task::Order)
            }
            Some(advice) if advice.is_current(now) => None,
            _ => Some(Task::CheckRenewalWindow),
        }
    }

    fn check_renewal_window(&self, name: &str) {
        let Some(certificate) = self.store.state().certificates.get(name).cloned() else { return };
        let (renew_at, retry_after) = self.issuer.suggested_renewal(&certificate);
        let interval = retry_after.unwrap_or(RENEWAL_INFO_INTERVAL);
        let next_check =
            unix_now() + interval.clamp(MIN_RENEWAL_INFO_INTERVAL, MAX_RENEWAL_INFO_INTERVAL);
        let received = certificate.received;
        let renew_at = renew_at.or_else(|| self.advice(name, received)?.renew_at);
        lock(&self.advice).insert(name.into(), RenewalInfo { received, renew_at, next_check });
    }

    fn order(&self, name: &str) {
        // A new leader knows all earlier changes only after its own first one.
        let caught_up = self.store.commit(AcmeChange::Challenge(name.into(), None));
        if self.due(name) != Some(Task::Order) {
            return;
        }
        let (settings, state) = (&self.issuer.settings, self.store.state());
        let first = || Failure { directory: settings.directory.clone(), ..Failure::default() };
        let earlier = failure(&state, name, &settings.directory).cloned().unwrap_or_else(first);
        let passed = state.certificates.get(name).and_then(|it| it.challenge);
        let kind = settings.challenge_kind(name, passed, earlier.rejections);
        let change = match caught_up.and_then(|()| self.issuer.order(name, kind, &self.store)) {
            Ok(certificate) => {
                tracing::info!("--acme: got a certificate for {name}");
                let received = certificate.received;
                if let Some(advice) =
                    lock(&self.advice).get_mut(name).filter(|it| it.renew_at.is_some())
                {
                    *advice = RenewalInfo {
                        received,
                        renew_at: None,
                        next_check: received + REPLACEMENT_GRACE,
                    };
                }
                AcmeChange::Issued(name.into(), certificate.into())
            }
            Err(_) if !self.store.is_leader() => return,
            Err(error) => AcmeChange::Failed(name.into(), earlier.record(&error, unix_now())),
        };
        // Without a quorum, this node still serves the certificate or backs off.
        if self.store.commit(change.clone()).is_err() {
            self.store.apply_locally(change);
        }
    }
}
