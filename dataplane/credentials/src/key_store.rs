//! The current keys of one issuer, shared by the task that fetches them and the threads that verify
//! tokens. Shards only read its atomics.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::KeySet;

/// Minimum interval between refetches triggered by tokens with unknown keys, after a burst of
/// [`REFETCH_BURST`].
const REFETCH_INTERVAL: Duration = Duration::from_secs(5);
const REFETCH_BURST: u32 = 2;
/// Minimum age of a key set before an invalid signature triggers a refetch. Some issuers reuse a
/// key ID for a new key.
const RECENT: Duration = Duration::from_secs(15);

/// Source of key set version numbers (epochs). It is global, so that no two key stores share one.
static NEXT_EPOCH: AtomicU64 = AtomicU64::new(0);

/// Holds the JSON Web Key Set that was last fetched from one token issuer, and the state of its
/// refetches.
pub struct KeyStore {
    state: Mutex<State>,
    epoch: AtomicU64,
    is_fetching: AtomicBool,
    wake_fetcher: Box<dyn Fn() + Send + Sync>,
}

struct State {
    keys: Arc<KeySet>,
    /// The time at which the rate limit on key refetches allows a full burst again.
    refetches_restored: Instant,
    /// When the last fetch has ended.
    fetched_at: Instant,
}

impl KeyStore {
    /// Creates an empty key store whose first fetch is in progress. `wake_fetcher` requests another
    /// fetch.
    pub fn new(wake_fetcher: impl Fn() + Send + Sync + 'static) -> Self {
        let now = Instant::now();
        Self {
            state: Mutex::new(State {
                keys: Arc::default(),
                refetches_restored: now,
                fetched_at: now,
            }),
            epoch: NEXT_EPOCH.fetch_add(1, Ordering::Relaxed).into(),
            is_fetching: true.into(),
            wake_fetcher: Box::new(wake_fetcher),
        }
    }

    /// The version of the key set, which changes whenever a key is withdrawn. Tokens verified with
    /// an earlier version must be verified again.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::Acquire)
    }

    /// Whether a fetch is in progress that tokens with unknown keys should wait for.
    #[must_use]
    pub fn is_fetching(&self) -> bool {
        self.is_fetching.load(Ordering::Acquire)
    }

    /// Ends a fetch. After a failure (`None`) the previous keys stay in use.
    pub fn complete_fetch(&self, fetched: Option<KeySet>) {
        let mut state = self.state();
        if let Some(keys) = fetched {
            if !keys.includes(&state.keys) {
                self.epoch.store(NEXT_EPOCH.fetch_add(1, Ordering::Relaxed), Ordering::Release);
            }
            state.keys = Arc::new(keys);
        }
        state.fetched_at = Instant::now();
        self.is_fetching.store(false, Ordering::Release);
    }

    /// The current key set as JSON, if there is one.
    #[must_use]
    pub fn export(&self) -> Option<String> {
        self.state().keys.json.clone()
    }

    /// Uses the key set that another process has exported, unless a fetch has succeeded already.
    pub fn inherit(&self, json: &str) {
        let mut state = self.state();
        if let (None, Ok(keys)) = (&state.keys.json, KeySet::parse(json.as_bytes())) {
            state.keys = Arc::new(keys);
        }
    }

    /// Whether the last fetch has ended only a few seconds ago.
    pub(crate) fn is_recent(&self) -> bool {
        self.state().fetched_at.elapsed() < RECENT
    }

    /// The current keys, with a version number that changes whenever a key is withdrawn.
    pub(crate) fn keys(&self) -> (Arc<KeySet>, u64) {
        let state = self.state();
        (state.keys.clone(), self.epoch())
    }

    /// Requests a key set newer than `outdated`, at a bounded rate. Returns whether a newer set
    /// exists or is being fetched.
    pub(crate) fn refetch(&self, outdated: &Arc<KeySet>) -> bool {
        let (mut state, now) = (self.state(), Instant::now());
        if self.is_fetching() || !Arc::ptr_eq(&state.keys, outdated) {
            return true;
        }
        let restored = state.refetches_restored.max(now) + REFETCH_INTERVAL;
        if restored > now + REFETCH_INTERVAL * REFETCH_BURST {
            return false;
        }
        state.refetches_restored = restored;
        self.is_fetching.store(true, Ordering::Release);
        (self.wake_fetcher)();
        true
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for KeyStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "KeyStore(epoch {})", self.epoch())
    }
}
