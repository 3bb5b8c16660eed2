//! How a `corelane worker` process reaches the scheduler: through the peer port of any node.

use std::cell::Cell;
use std::time::Duration;

use net::light::{Backoff, LightClient, LightError, calls};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep};

use super::gateway::BUSY_AFTER;
use super::{Envelope, HeartbeatResponse, checksum};
use crate::job_state::RETRY_DELAY;
use crate::outbox::LIGHT_POLL_WAIT;
use crate::protocol::{Channel, Heartbeat, Order, Poll, ProtocolError};
use crate::scheduler::Offer;
use crate::state::WorkerId;
use crate::worker::Transport;

/// Timeout of a heartbeat. A node responds within [`BUSY_AFTER`], so a longer silence means that
/// the node has failed.
const HEARTBEAT_TIMEOUT: Duration = BUSY_AFTER.saturating_add(Duration::from_secs(1));
/// The minimum `--worker-timeout`, used until a node reports the configured one.
const MIN_WORKER_TIMEOUT: Duration = Duration::from_secs(6);
/// Delay before warning about a duplicate worker. After a restart, the scheduler takes a few
/// seconds to accept the new process.
const DUPLICATE_WARNING_AFTER: Duration = Duration::from_secs(10);
/// The time that each worker adds to the period over which idle ones spread their reconnects. It
/// leaves the nodes 400 TLS handshakes a second.
const SPREAD_PER_WORKER: Duration = Duration::from_millis(5);

/// The period over which idle workers spread a reconnect, after `failures` earlier ones in a row.
fn reconnect_spread(fleet_size: usize, timeout: Duration, failures: u32) -> Duration {
    let whole = SPREAD_PER_WORKER.saturating_mul(fleet_size.try_into().unwrap_or(u32::MAX));

    // If only the worker's node has failed, the scheduler still assigns runs to it. So the first
    // attempt comes well within the lease.
    whole.min((timeout / 3).saturating_mul(2_u32.saturating_pow(failures)))
}

pub(super) struct LightTransport {
    key: u64,
    offer: Offer,
    heartbeats: Mutex<LightClient>,
    polls: Mutex<LightClient>,
    backoff: Mutex<Backoff>,
    /// The highest scheduler epoch (leadership term) seen, so that a deposed scheduler cannot start
    /// a session with this worker. Only a session with a recovered cluster lowers it.
    epoch: Cell<u64>,
    nodes_checksum: Cell<u32>,
    timeout: Cell<Duration>,
    fleet_size: Cell<usize>,
    /// The number of sessions that have failed since the last heartbeat.
    failures: Cell<u32>,
    duplicate_since: Cell<Option<Instant>>,
    pub(super) is_draining: Cell<bool>,
    /// The worker's ID, once the scheduler has accepted a heartbeat.
    pub(super) id: watch::Sender<Option<WorkerId>>,
}

impl LightTransport {
    pub(super) fn new(client: LightClient, key: u64, offer: Offer) -> Self {
        Self {
            key,
            offer,
            polls: Mutex::new(client.another()),
            heartbeats: Mutex::new(client),
            backoff: Mutex::default(),
            epoch: Cell::new(0),
            nodes_checksum: Cell::new(0),
            timeout: Cell::new(MIN_WORKER_TIMEOUT),
            fleet_size: Cell::new(0),
            failures: Cell::new(0),
            duplicate_since: Cell::new(None),
            is_draining: Cell::new(false),
            id: watch::Sender::new(None),
        }
    }

    async fn call<R: DeserializeOwned>(
        &self,
        client: &Mutex<LightClient>,
        call: u8,
        message: impl Serialize,
        limit: Duration,
    ) -> Result<R, ProtocolError> {
        let request =
            Envelope { key: self.key, nodes_checksum: self.nodes_checksum.get(), message };
        client.lock().await.call_json(call, &request, limit).await.unwrap_or_else(|error| {
            Err(match error {
                LightError::Rejected(reason) => ProtocolError::Rejected(reason),
                error => ProtocolError::Transport(error.to_string()),
            })
        })
    }

    fn warn_of_duplicate(&self) {
        let since = self.duplicate_since.get().unwrap_or_else(Instant::now);
        let is_overdue = since.elapsed() > DUPLICATE_WARNING_AFTER;
        self.duplicate_since.set((!is_overdue).then_some(since));
        if is_overdue {
            tracing::warn!(
                "another worker has a copy of this data directory, and this one gets no runs; give \
                 each worker an empty directory"
            );
        }
    }
}

impl Transport for LightTransport {
    const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(1_500);
    const IS_LIGHT: bool = true;

    fn offer(&self) -> Offer {
        self.offer.clone()
    }

    fn timeout(&self) -> Duration {
        self.timeout.get()
    }

    fn is_draining(&self) -> bool {
        self.is_draining.get()
    }

    fn is_clustered(&self) -> bool {
        true
    }

    async fn connect(&self) -> Result<(), ProtocolError> {
        Ok(())
    }

    /// Never completes for a `corelane worker` process: when the scheduler changes, the node fails
    /// the pending poll instead.
    async fn scheduler_changed(&self) {
        std::future::pending().await
    }

    async fn heartbeat(&self, heartbeat: Heartbeat) -> Result<Channel, ProtocolError> {
        let heartbeat = Heartbeat { epoch: Some(self.epoch.get()), ..heartbeat };
        let response =
            self.call(&self.heartbeats, calls::WORKER_HEARTBEAT, heartbeat, HEARTBEAT_TIMEOUT);
        let HeartbeatResponse { worker, channel, timeout, nodes, workers } = response.await?;
        if !nodes.is_empty() {
            self.nodes_checksum.set(checksum(&nodes));
            self.heartbeats.lock().await.set_nodes(nodes);
        }
        self.epoch.set(channel.epoch);
        self.timeout.set(timeout);
        self.fleet_size.set(workers);
        self.failures.set(0);
        self.duplicate_since.set(None);
        self.backoff.lock().await.reset();
        self.id.send_if_modified(|id| id.replace(worker).is_none());
        Ok(channel)
    }

    async fn poll(&self, poll: Poll) -> Result<Vec<Order>, ProtocolError> {
        self.call(&self.polls, calls::WORKER_POLL, poll, LIGHT_POLL_WAIT + 2 * BUSY_AFTER).await
    }

    fn idle_pause(&self, error: &ProtocolError) -> Duration {
        // These come from the scheduler, so the connection stands.
        if matches!(error, ProtocolError::WrongEpoch(_) | ProtocolError::DuplicateWorker) {
            return Duration::ZERO;
        }

        let failures = self.failures.replace(self.failures.get().saturating_add(1));
        let spread = reconnect_spread(self.fleet_size.get(), self.timeout.get(), failures);
        spread / 1_000 * (net::runtime::random() % 1_000) as u32
    }

    async fn pause_after(&self, error: &ProtocolError) {
        match error {
            ProtocolError::WrongEpoch(epoch) if *epoch > self.epoch.get() => self.epoch.set(*epoch),
            ProtocolError::ChannelClosed | ProtocolError::SchedulerChanged => {
                sleep(RETRY_DELAY).await
            }
            ProtocolError::DuplicateWorker => {
                self.warn_of_duplicate();
                sleep(Self::HEARTBEAT_INTERVAL / 2).await;
            }
            error => {
                let error = LightError::Unavailable(error.to_string());
                self.backoff.lock().await.wait_after(&error).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_spread_grows_to_the_size_of_the_fleet() {
        let timeout = Duration::from_secs(9);
        let spreads = |workers| [0, 1, 2, 99].map(|it| reconnect_spread(workers, timeout, it));

        assert_eq!(spreads(2_000), [3, 6, 10, 10].map(Duration::from_secs));
        assert_eq!(spreads(4), [Duration::from_millis(20); 4]);
    }
}
