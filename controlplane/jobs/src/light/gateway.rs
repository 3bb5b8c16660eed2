//! The node-side endpoint for calls from `corelane worker` processes: identifies the workers and
//! limits what they send.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use aws_lc_rs::hmac;
use documents::light_member::{MemberName, WorkerScope};
use net::light::LightError;
use serde::Serialize;
use tokio::time::timeout;

use super::relay::{Request, Response};
use super::{Envelope, HeartbeatResponse, checksum};
use crate::job_state::JobState;
use crate::outbox::LIGHT_POLL_WAIT;
use crate::protocol::{Heartbeat, LIGHT_WORKERS, MAX_TAIL_BYTES, Poll, ProtocolError};
use crate::service::JobService;
use crate::state::WorkerId;
use crate::worker::are_valid_outputs;

/// Time after which a pending heartbeat fails with [`ProtocolError::Busy`]. It is shorter than the
/// worker's timeout, so that a slow scheduler does not make thousands of workers reconnect.
pub(super) const BUSY_AFTER: Duration = Duration::from_millis(3_500);
const MAX_DETAIL_BYTES: usize = 1 << 10;
/// Maximum number of attempts or runs that a worker may list in a heartbeat. Each entry can make
/// the scheduler send the worker an instruction.
const MAX_LISTED: usize = 100_000;
const MAX_OFFER_BYTES: usize = 8 << 10;

/// The verified token of a calling worker.
pub struct WorkerToken<'a> {
    /// The key of the CA that signs worker and sidecar tokens.
    pub anchor_key: &'a [u8],
    /// The name of the worker group.
    pub name: &'a MemberName,
    /// The jobs that the token is limited to.
    pub scope: &'a WorkerScope,
    /// The worker ID bound to this connection. It cannot change, so a client that tries to guess
    /// another worker's secret key needs a new TLS handshake for each guess.
    pub worker: &'a OnceLock<WorkerId>,
}

impl WorkerToken<'_> {
    fn worker(&self, key: u64) -> WorkerId {
        *self.worker.get_or_init(|| self.number(key))
    }

    /// Derives a worker's ID from its secret `key` and its token, with an HMAC whose key only nodes
    /// have.
    fn number(&self, key: u64) -> WorkerId {
        let input = serde_json::to_vec(&("worker", self.name, self.scope, key)).unwrap_or_default();
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, self.anchor_key), &input);
        let hash = u64::from_le_bytes(std::array::from_fn(|n| tag.as_ref()[n]));
        WorkerId(LIGHT_WORKERS.start + hash % (LIGHT_WORKERS.end - LIGHT_WORKERS.start))
    }
}

/// Passes the calls of `corelane worker` processes to the scheduler.
pub struct WorkerGateway(Arc<JobState>);

impl WorkerGateway {
    /// Creates a gateway to the scheduler of this service.
    pub fn new(jobs: &JobService) -> Self {
        Self(jobs.shared.clone())
    }

    /// Handles an encoded heartbeat of a light worker, and returns the encoded response.
    pub async fn heartbeat(
        &self,
        token: WorkerToken<'_>,
        body: &[u8],
        nodes: &[String],
    ) -> Result<Vec<u8>, LightError> {
        let Envelope { key, nodes_checksum, message: mut heartbeat } =
            serde_json::from_slice(body)?;
        restrict(&mut heartbeat, token.scope)?;
        // The next scheduler knows only the nodes' timeout, so all must use it.
        heartbeat.timeout = Some(self.0.options.worker_timeout);
        let worker = token.worker(key);
        let request = Request::Heartbeat(Box::new(heartbeat));
        encode(match timeout(BUSY_AFTER, self.0.forward(worker, request)).await {
            Ok(Ok(Response::Channel(channel))) => {
                let nodes =
                    if checksum(nodes) == nodes_checksum { Vec::new() } else { nodes.to_vec() };
                let timeout = self.0.options.worker_timeout;
                Ok(HeartbeatResponse {
                    worker,
                    channel,
                    timeout,
                    nodes,
                    workers: self.0.fleet_size(),
                })
            }
            Ok(other) => Err(failure(other)),
            Err(_) => Err(ProtocolError::Busy),
        })
    }

    /// Handles an encoded poll of a light worker, and returns the encoded response.
    pub async fn poll(&self, token: WorkerToken<'_>, body: &[u8]) -> Result<Vec<u8>, LightError> {
        let Envelope::<Poll> { key, message, .. } = serde_json::from_slice(body)?;
        let response = self.0.forward(token.worker(key), Request::Poll(message));
        encode(match timeout(LIGHT_POLL_WAIT + BUSY_AFTER, response).await {
            Ok(Ok(Response::Orders(orders))) => Ok(orders),
            Ok(other) => Err(failure(other)),
            Err(_) => Ok(Vec::new()),
        })
    }
}

fn failure(response: Result<Response, ProtocolError>) -> ProtocolError {
    response.err().unwrap_or_else(|| ProtocolError::Transport("unexpected response".into()))
}

/// Encodes a response for a `corelane worker` process. A node that cannot reach a scheduler tells
/// the worker to try another node; other errors keep the connection.
fn encode<T: Serialize>(response: Result<T, ProtocolError>) -> Result<Vec<u8>, LightError> {
    match response {
        Err(error @ (ProtocolError::NoScheduler | ProtocolError::NoQuorum)) => {
            Err(LightError::Unavailable(error.to_string()))
        }
        response => Ok(serde_json::to_vec(&response)?),
    }
}

/// Restricts a heartbeat to the token's scope, and enforces size limits on data that enters the
/// scheduler's state.
fn restrict(heartbeat: &mut Heartbeat, scope: &WorkerScope) -> Result<(), LightError> {
    let offer = &mut heartbeat.offer;
    let labels: usize = offer.labels.iter().map(|(name, value)| name.len() + value.len() + 1).sum();
    let volumes: usize = offer.volumes.iter().map(|path| path.len() + 1).sum();
    if labels + volumes + offer.name.as_ref().map_or(0, String::len) > MAX_OFFER_BYTES {
        let reason =
            format!("a worker's name, labels and volumes may have {MAX_OFFER_BYTES} bytes");
        return Err(LightError::Rejected(reason));
    }
    offer.namespaces.clone_from(&scope.namespaces);
    if !scope.labels.is_empty() {
        offer.labels.clone_from(&scope.labels);
    }
    if heartbeat.attempts.len() + heartbeat.results.len() > MAX_LISTED {
        return Err(LightError::Failed(format!("a heartbeat may list {MAX_LISTED} attempts")));
    }
    heartbeat.stored_runs.truncate(MAX_LISTED);
    heartbeat.workspaces.truncate(MAX_LISTED);
    heartbeat.epoch.get_or_insert(0);
    for result in &mut heartbeat.results {
        truncate(&mut result.detail, MAX_DETAIL_BYTES);
        // The replacement of an invalid byte has three bytes.
        truncate(&mut result.output_tail, 3 * MAX_TAIL_BYTES);
        if !are_valid_outputs(&result.outputs) {
            result.outputs.clear();
        }
    }
    Ok(())
}

fn truncate(text: &mut String, max_bytes: usize) {
    let end = (0..=max_bytes.min(text.len())).rev().find(|end| text.is_char_boundary(*end));
    text.truncate(end.unwrap_or(0));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scope() -> WorkerScope {
        WorkerScope { namespaces: vec!["ops".into()], labels: [("a".into(), "b".into())].into() }
    }

    #[test]
    fn the_token_decides_namespaces_and_labels() {
        let mut heartbeat = Heartbeat::default();
        heartbeat.offer.labels.insert("gpu".into(), "yes".into());
        restrict(&mut heartbeat, &WorkerScope::default()).unwrap();
        assert!(heartbeat.offer.labels.contains_key("gpu"));
        restrict(&mut heartbeat, &scope()).unwrap();
        let (namespaces, labels) = (heartbeat.offer.namespaces, heartbeat.offer.labels);
        assert_eq!(WorkerScope { namespaces, labels }, scope());
    }

    #[test]
    fn the_number_depends_on_key_and_token() {
        let name = "worker".parse().unwrap();
        let number = |scope: &WorkerScope, key| {
            WorkerToken { anchor_key: b"anchor", name: &name, scope, worker: &OnceLock::new() }
                .worker(key)
        };
        assert!(number(&scope(), 1).is_light());
        assert_eq!(number(&scope(), 1), number(&scope(), 1));
        assert_ne!(number(&scope(), 1), number(&scope(), 2));
        assert_ne!(number(&scope(), 1), number(&WorkerScope::default(), 1));
    }
}
