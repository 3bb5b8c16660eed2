//! Elects the replica that writes status, with a Lease.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use documents::resources::model::Id;
use net::runtime::random;
use serde_json::{Value, json};

use super::RETRY_INTERVAL;
use super::client::{ApiClient, ApiError, CONFLICT};

/// Time without a renewal after which another replica takes over.
const DURATION: Duration = Duration::from_secs(15);
/// Time without a renewal after which the holder stops writing.
const RENEW_DEADLINE: Duration = Duration::from_secs(10);
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// One replica's state in the leader election, which uses a Kubernetes Lease.
pub(super) struct Lease {
    client: ApiClient,
    id: Id,
    identity: String,
    held_until: Mutex<Option<Instant>>,
    is_released: AtomicBool,
    /// A lock that is held during each attempt, so that a renewal cannot undo the release.
    attempt: tokio::sync::Mutex<()>,
}

/// The last seen record of the Lease. Its age is measured with our own clock, since the holder's
/// may differ.
struct Observation {
    spec: Value,
    since: Instant,
}

impl Lease {
    pub(super) fn new(client: ApiClient, id: Id) -> Self {
        let host = host_info::hostname();
        Self {
            client,
            id,
            identity: format!("{host}_{:08x}", random() as u32),
            held_until: Mutex::default(),
            is_released: AtomicBool::new(false),
            attempt: tokio::sync::Mutex::default(),
        }
    }

    pub(super) fn is_held(&self) -> bool {
        let until = *self.held_until.lock().unwrap_or_else(PoisonError::into_inner);
        until.is_some_and(|until| Instant::now() < until)
    }

    fn hold_until(&self, until: Option<Instant>) {
        *self.held_until.lock().unwrap_or_else(PoisonError::into_inner) = until;
    }

    /// Acquires and renews the Lease until it is released.
    pub(super) async fn campaign(self: Arc<Self>) {
        let mut seen = Observation { spec: Value::Null, since: Instant::now() };
        loop {
            let attempt = self.attempt.lock().await;
            if self.is_released.load(Ordering::Acquire) {
                return;
            }
            let start = Instant::now();
            match self.try_acquire(&mut seen).await {
                Ok(is_holder) => {
                    if is_holder && !self.is_held() {
                        tracing::info!(
                            "this replica holds the Lease {} and writes status",
                            self.id
                        );
                    }
                    self.hold_until(is_holder.then_some(start + RENEW_DEADLINE));
                }
                Err(error) if error.code() == Some(CONFLICT) => {}
                Err(error) => self.client.report(&format!("acquire the Lease {}", self.id), &error),
            }
            drop(attempt);
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    async fn try_acquire(&self, seen: &mut Observation) -> Result<bool, ApiError> {
        let now = format!("{:.6}", jiff::Timestamp::now());
        let mut spec = json!({
            "holderIdentity": self.identity,
            "leaseDurationSeconds": DURATION.as_secs(),
            "renewTime": now,
        });
        let Some(lease) = self.client.get(&self.path()).await? else {
            let lease = json!({"metadata": {"name": self.id.name}, "spec": spec});
            return self.client.create(&self.collection(), &lease).await.map(|_| true);
        };
        if seen.spec != lease["spec"] {
            *seen = Observation { spec: lease["spec"].clone(), since: Instant::now() };
        }
        let holder = seen.spec["holderIdentity"].as_str().unwrap_or_default();
        if holder != self.identity {
            if !holder.is_empty() && seen.since.elapsed() < DURATION {
                return Ok(false);
            }
            spec["acquireTime"] = now.into();
        }
        self.update(&lease, spec).await.map(|()| true)
    }

    /// Ends the campaign and releases the Lease. If the API server is unreachable, the Lease
    /// expires.
    pub(super) async fn release(&self) {
        self.is_released.store(true, Ordering::Release);
        let release = async {
            let _attempt = self.attempt.lock().await;
            self.hold_until(None);
            match self.client.get(&self.path()).await? {
                Some(lease) if lease["spec"]["holderIdentity"] == *self.identity => {
                    self.update(&lease, json!({"holderIdentity": null})).await
                }
                _ => Ok(()),
            }
        };
        let _ = tokio::time::timeout(RELEASE_TIMEOUT, release).await;
    }

    async fn update(&self, lease: &Value, spec: Value) -> Result<(), ApiError> {
        let version = &lease["metadata"]["resourceVersion"];
        let patch = json!({"metadata": {"resourceVersion": version}, "spec": spec});
        self.client.patch(&self.path(), &patch).await.map(drop)
    }

    fn collection(&self) -> String {
        format!("/apis/coordination.k8s.io/v1/namespaces/{}/leases", self.id.namespace)
    }

    fn path(&self) -> String {
        format!("{}/{}", self.collection(), self.id.name)
    }
}
