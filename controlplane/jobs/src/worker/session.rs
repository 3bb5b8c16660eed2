//! A worker's sessions with the scheduler.
//!
//! A session begins with a heartbeat that lists all attempts, while no poll is in flight. Then
//! polls and heartbeats run side by side until one fails.

use std::convert::Infallible;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::{Context, Worker, memory_share};
use crate::protocol::{AttemptResult, Channel, Heartbeat, Order, Poll, ProtocolError};
use crate::scheduler::Offer;
use crate::state::RunId;

const MAX_RESULTS_PER_HEARTBEAT: usize = 5_000;
/// Maximum total size of the result texts in one heartbeat, as JSON. The scheduler asks for room
/// only for long lists, so the log's copies of the other texts must fit into the reserve of a full node.
const MAX_RESULT_BYTES: usize = 256 << 10;
const MAX_CHUNKS_PER_HEARTBEAT: usize = 8;
/// How long a worker tries to deliver its last results when it exits.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

/// A worker's connection to the scheduler, and the worker settings that the scheduler must know.
pub(crate) trait Transport {
    /// Time between heartbeats while the worker has no results to report.
    const HEARTBEAT_INTERVAL: Duration;
    /// Whether this is a standalone `corelane worker` process, which deregisters from the scheduler
    /// when it exits, rather than a node's built-in worker.
    const IS_LIGHT: bool;

    fn offer(&self) -> Offer;
    /// Time without a heartbeat after which the scheduler considers this worker lost.
    fn timeout(&self) -> Duration;
    fn is_draining(&self) -> bool;
    /// Whether the scheduler could reassign this worker's attempts to another worker. If so, a
    /// worker that loses contact with the scheduler must abort the attempts that need a lease.
    fn is_clustered(&self) -> bool;
    /// Selects the scheduler for a new session.
    async fn connect(&self) -> Result<(), ProtocolError>;
    /// Returns when the selected scheduler is known to be replaced.
    async fn scheduler_changed(&self);
    /// Returns when the limits in the latest heartbeat are too high to wait for the next one.
    async fn limits_outdated(&self) {
        std::future::pending::<()>().await;
    }
    async fn heartbeat(&self, heartbeat: Heartbeat) -> Result<Channel, ProtocolError>;
    async fn poll(&self, poll: Poll) -> Result<Vec<Order>, ProtocolError>;
    /// The further time that a worker without attempts waits after `error`. It leaves the nodes to the
    /// workers whose leases run.
    fn idle_pause(&self, _error: &ProtocolError) -> Duration {
        Duration::ZERO
    }
    /// Backs off after a session has failed with `error`.
    async fn pause_after(&self, error: &ProtocolError);
}

impl<T: Transport> Worker<T> {
    /// Runs one session after the other. Returns only if the worker's token is rejected.
    pub(super) async fn run_sessions(&self) -> ProtocolError {
        loop {
            let Err(error) = self.session().await;
            match error {
                ProtocolError::Rejected(_) => return error,
                ProtocolError::Removed => self.abandon_all(),
                ProtocolError::NoScheduler => {}
                _ => tracing::debug!("the session with the scheduler has ended: {error}"),
            }
            self.transport.pause_after(&error).await;

            if self.running() == 0 && self.results.borrow().is_empty() {
                sleep(self.transport.idle_pause(&error)).await;
            }
        }
    }

    async fn session(&self) -> Result<Infallible, ProtocolError> {
        self.transport.connect().await?;
        let exchange = async {
            let channel = self.send_heartbeat(None, false).await?;
            tokio::select! {
                error = self.receive_orders(channel) => error,
                error = self.send_heartbeats(channel) => error,
            }
        };
        tokio::select! {
            error = exchange => error,
            () = self.transport.scheduler_changed() => Err(ProtocolError::SchedulerChanged),
        }
    }

    async fn receive_orders(&self, channel: Channel) -> Result<Infallible, ProtocolError> {
        // A channel can outlive a session.
        if self.position.get().channel != channel {
            self.position.set(Poll { channel, received: 0 });
        }
        loop {
            let poll = self.position.get();
            let orders = self.transport.poll(poll).await?;
            self.position.set(Poll { channel, received: poll.received + orders.len() as u64 });
            orders.into_iter().for_each(|order| self.execute(order));

            memory_share::REQUESTS.pace_poll().await;
        }
    }

    async fn send_heartbeats(&self, channel: Channel) -> Result<Infallible, ProtocolError> {
        loop {
            let deadline = self.acknowledged.get() + T::HEARTBEAT_INTERVAL;
            let was_draining = self.transport.is_draining();
            let idle = async {
                while self.results.borrow().is_empty()
                    && self.chunks.borrow().is_empty()
                    && self.transport.is_draining() == was_draining
                    && tokio::time::timeout_at(deadline, self.changed.notified()).await.is_ok()
                {
                }
            };
            tokio::select! {
                () = idle => {}
                () = self.transport.limits_outdated() => {}
            }

            match self.send_heartbeat(Some(channel), false).await {
                Ok(_) | Err(ProtocolError::Busy) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Lists the runs that have workspaces or output, so that the scheduler removes unused ones. If the
    /// disk hangs, that is left to the next session.
    async fn list_runs(&self, list: fn(&Context) -> Vec<RunId>) -> Vec<RunId> {
        const TIMEOUT: Duration = Duration::from_secs(2);
        if self.context.disk.is_stalled() || self.context.dry_run.is_some() {
            return Vec::new();
        }
        let context = self.context.clone();
        let list = tokio::task::spawn_blocking(move || list(&context));
        timeout(TIMEOUT, list).await.ok().and_then(Result::ok).unwrap_or_default()
    }

    /// Sends one heartbeat, and drops the results that it has delivered.
    async fn send_heartbeat(
        &self,
        channel: Option<Channel>,
        is_exiting: bool,
    ) -> Result<Channel, ProtocolError> {
        let mut workspaces = Vec::new();
        let mut stored_runs = Vec::new();
        if channel.is_none() {
            (workspaces, stored_runs) = tokio::join!(
                self.list_runs(|context| context.workspaces.list()),
                self.list_runs(|context| context.space.runs()),
            );
        }

        let results = next_batch(&self.results.borrow());
        let count = results.len();
        let chunks = self.chunks.borrow().len().min(MAX_CHUNKS_PER_HEARTBEAT);
        let mut heartbeat = Heartbeat {
            session: self.session,
            channel,
            offer: self.transport.offer(),
            is_draining: is_exiting
                || self.transport.is_draining()
                || self.context.disk.is_stalled(),
            is_leaving: is_exiting && T::IS_LIGHT && count == self.results.borrow().len(),
            results,
            output: self.chunks.borrow_mut().drain(..chunks).collect(),
            timeout: Some(self.transport.timeout()),
            workspaces,
            stored_runs,
            ..Heartbeat::default()
        };
        if channel.is_none() {
            heartbeat.attempts.extend(self.attempts.borrow().keys());
            heartbeat.attempts.extend(self.results.borrow().iter().map(|result| result.token));
        }
        let sent = Instant::now();
        let channel = self.transport.heartbeat(heartbeat).await?;
        self.acknowledged.set(sent);
        self.results.borrow_mut().drain(..count);
        Ok(channel)
    }

    /// Sends the remaining attempt results to the scheduler when the worker exits, so that
    /// interrupted runs continue on another worker at once.
    pub(super) async fn flush(&self) {
        let flush = async {
            let mut must_leave = T::IS_LIGHT;
            while must_leave || !self.results.borrow().is_empty() {
                let send = async {
                    self.transport.connect().await?;
                    self.send_heartbeat(None, true).await
                };
                match send.await {
                    Ok(_) => must_leave = false,
                    Err(ProtocolError::Rejected(_)) => return,
                    Err(error) => self.transport.pause_after(&error).await,
                }
            }
        };
        let _ = timeout(FLUSH_TIMEOUT, flush).await;
    }
}

/// The oldest results that fit into one heartbeat.
fn next_batch(results: &[AttemptResult]) -> Vec<AttemptResult> {
    let mut bytes = 0;
    let fits = |result: &&AttemptResult| {
        let had_room = bytes < MAX_RESULT_BYTES;
        let outputs: usize =
            result.outputs.iter().map(|(key, value)| key.len() + escaped_len(value)).sum();
        bytes += escaped_len(&result.detail) + escaped_len(&result.output_tail) + outputs;
        had_room
    };
    results.iter().take(MAX_RESULTS_PER_HEARTBEAT).take_while(fits).cloned().collect()
}

/// The length of `text` in JSON, at most. A control character takes up to six bytes.
fn escaped_len(text: &str) -> usize {
    let byte_len = |byte| match byte {
        b'"' | b'\\' | b'\n' => 2,
        ..b' ' => 6,
        _ => 1,
    };

    text.bytes().map(byte_len).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::MAX_TAIL_BYTES;
    use crate::state::{Ending, FencingToken};

    #[test]
    fn a_batch_of_binary_outputs_is_as_short_as_one_of_texts() {
        for character in ["a", "\"", "\0"] {
            let mut result = AttemptResult::new(FencingToken(1), Ending::Succeeded, "");
            result.output_tail = character.repeat(MAX_TAIL_BYTES);

            let batch = next_batch(&vec![result; 1_000]);
            let bytes = serde_json::to_vec(&batch).unwrap().len();

            assert!(bytes.abs_diff(MAX_RESULT_BYTES) < MAX_RESULT_BYTES / 10, "{bytes}");
        }
    }
}
