//! The client with which a worker or sidecar reaches the cluster: it authenticates, makes calls,
//! and moves to another node when one fails.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use documents::light_member::Role;
use raft::peer::LightStream;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::calls::{self, Hello};
use super::{LightJoin, RoleToken, TokenError};
use crate::runtime::random;

/// Timeout of connecting, the handshake and the first call together.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
const MAX_RESPONSE_BYTES: u32 = 64 << 20;
/// Number of connection attempts after which a node certificate that is not from the CA pinned in
/// the join token counts as a rejection. Retries are needed because a node that has just started
/// may not know that CA yet.
const ANCHOR_ATTEMPTS: u32 = 5;

/// An error from a worker's or sidecar's call to a node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LightError {
    /// The token is wrong, expired or revoked. Retries cannot help.
    #[error("{0}")]
    Rejected(String),
    /// The node cannot be reached or cannot serve now. The next call goes to another node.
    #[error("{0}")]
    Unavailable(String),
    /// The node has rejected this call, or could not carry it out.
    #[error("{0}")]
    Failed(String),
}

impl From<TokenError> for LightError {
    fn from(error: TokenError) -> Self {
        Self::Rejected(error.to_string())
    }
}

/// The token and node list that a worker or sidecar receives when it connects.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enrolment {
    /// A token without an expiry, so that a running worker or sidecar keeps working after its join
    /// token has expired.
    pub token: RoleToken,
    /// The `HOST:PORT` addresses on which the cluster's nodes accept connections from workers,
    /// sidecars and other nodes.
    pub nodes: Vec<String>,
}

#[derive(Debug)]
struct State {
    enrolment: Enrolment,
    is_enrolled: bool,
    /// The addresses in `--join`. They stay candidates, since one may be a load balancer.
    seeds: Vec<String>,
    /// The node that new connections go to.
    current: String,
    anchor_mismatches: u32,
    /// The file with the token of a Kubernetes service account. The kubelet renews it.
    token_file: Option<PathBuf>,
}

/// One connection from a worker or sidecar to a node, with one call at a time.
///
/// A long poll occupies its connection, so use [`Self::another`] for concurrent calls. A call can
/// be cancelled: its connection then closes, and the next call opens a new one.
#[derive(Debug)]
pub struct LightClient {
    state: Arc<Mutex<State>>,
    instance: u64,
    connection: Option<(String, LightStream)>,
    /// The node that this connection goes to for as long as it responds.
    preferred: Option<String>,
}

impl LightClient {
    /// Creates a client without connecting it.
    pub fn new(join: &LightJoin) -> Self {
        let state = State {
            enrolment: Enrolment { token: join.token.clone(), nodes: join.token.nodes().into() },
            is_enrolled: false,
            seeds: join.addresses.clone(),
            current: join.addresses[0].clone(),
            anchor_mismatches: 0,
            token_file: None,
        };
        Self {
            state: Arc::new(Mutex::new(state)),
            instance: random().max(1),
            connection: None,
            preferred: None,
        }
    }

    /// Continues with the token and node list that an earlier process received and saved.
    pub fn resume(&self, enrolment: Enrolment) {
        let mut state = self.state();
        (state.enrolment, state.is_enrolled) = (enrolment, true);
    }

    /// Continues under the instance ID of an earlier process, or with `None` under a new one.
    pub fn set_instance(&mut self, instance: Option<u64>) {
        self.instance = instance.unwrap_or_else(|| random().max(1));
        self.connection = None;
    }

    /// Sends the content of this file with each new connection, as a service account's token.
    pub fn set_token_file(&self, file: Option<PathBuf>) {
        self.state().token_file = file;
    }

    /// Creates a client with a separate connection for the same worker or sidecar.
    #[must_use]
    pub fn another(&self) -> Self {
        Self {
            state: self.state.clone(),
            instance: self.instance,
            connection: None,
            preferred: None,
        }
    }

    /// The random instance ID by which nodes identify this process.
    pub fn instance(&self) -> u64 {
        self.instance
    }

    /// The token and node list most recently received from a node, to store for [`Self::resume`].
    pub fn enrolment(&self) -> Enrolment {
        self.state().enrolment.clone()
    }

    /// Replaces the known node addresses. Each new connection also updates them.
    pub fn set_nodes(&self, nodes: Vec<String>) {
        self.state().enrolment.nodes = nodes;
    }

    /// The node of the open connection, or else of the next one.
    pub fn address(&self) -> String {
        let open = self.connection.as_ref().map(|(address, _)| address);
        open.or(self.preferred.as_ref()).cloned().unwrap_or_else(|| self.state().current.clone())
    }

    /// Makes the next call go to another node than `address`, after a call to it was cancelled.
    pub fn leave(&mut self, address: &str) {
        self.preferred = None;
        self.state().skip(address);
    }

    /// Connects to the node at `address`, and returns to it whenever the connection has closed.
    pub(super) async fn prefer(&mut self, address: String) -> Result<(), LightError> {
        self.connection = Some(self.connect_to(address.clone()).await?);
        self.preferred = Some(address);
        Ok(())
    }

    /// Makes a call without retries. A call that fails with [`LightError::Unavailable`] may still
    /// have taken effect.
    ///
    /// # Errors
    /// See [`LightError`].
    pub async fn call(
        &mut self,
        call: u8,
        body: &[u8],
        limit: Duration,
    ) -> Result<Vec<u8>, LightError> {
        let (address, mut stream) = match self.connection.take() {
            Some(connection) => connection,
            None => self.connect().await?,
        };
        let response = timeout(limit, exchange(&mut stream, call, body)).await;
        // A node also closes idle connections, but then it does not hang or decline.
        if matches!(response, Err(_) | Ok(Ok(Err(LightError::Unavailable(_))))) {
            self.preferred = None;
        }
        match flatten(response).unwrap_or_else(|error| Err(unavailable(&address, &error))) {
            Err(error @ LightError::Unavailable(_)) => {
                self.state().skip(&address);
                Err(error)
            }
            response => {
                self.connection = Some((address, stream));
                response
            }
        }
    }

    /// Makes a call like [`Self::call`], with JSON request and response bodies.
    ///
    /// # Errors
    /// See [`LightError`].
    pub async fn call_json<R: DeserializeOwned>(
        &mut self,
        call: u8,
        request: &impl Serialize,
        limit: Duration,
    ) -> Result<R, LightError> {
        let response = self.call(call, &serde_json::to_vec(request)?, limit).await?;
        Ok(serde_json::from_slice(&response)?)
    }

    async fn connect(&mut self) -> Result<(String, LightStream), LightError> {
        if let Some(address) = self.preferred.take()
            && let Ok(connection) = self.connect_to(address.clone()).await
        {
            self.preferred = Some(address);
            return Ok(connection);
        }
        let current = self.state().current.clone();
        self.connect_to(current).await
    }

    async fn connect_to(&self, address: String) -> Result<(String, LightStream), LightError> {
        let token = self.state().enrolment.token.clone();
        let anchor = token.anchor();
        let service_account_token = self.state().service_account_token()?;
        let hello =
            serde_json::to_vec(&Hello { token, instance: self.instance, service_account_token })?;
        let greet = async {
            let mut stream = LightStream::connect(&address, anchor).await?;
            let response = exchange(&mut stream, calls::HELLO, &hello).await?;
            Ok(response.map(|response| (stream, response)))
        };
        let error = match flatten(timeout(CONNECT_TIMEOUT, greet).await) {
            Ok(Ok((stream, response))) => {
                let enrolment: Enrolment = serde_json::from_slice(&response)?;
                self.state().warn_if_replaced(&enrolment.token);
                self.resume(enrolment);
                return Ok((address, stream));
            }
            Ok(Err(error)) => error,
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                self.state().anchor_mismatch(&address)
            }
            Err(error) => unavailable(&address, &error),
        };
        self.state().skip(&address);
        Err(error)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn service_account_token(&self) -> Result<Option<String>, LightError> {
        let Some(file) = &self.token_file else { return Ok(None) };
        let text = std::fs::read_to_string(file)
            .map_err(|error| unavailable(&file.to_string_lossy(), &error))?;
        Ok(Some(text.trim().into()))
    }

    /// Warns if `new` is signed with another key than the current token. A linked cluster stores its
    /// new token, and a pod needs none.
    fn warn_if_replaced(&self, new: &RoleToken) {
        let is_from_flag = *new.role() != Role::Cluster && self.token_file.is_none();

        if is_from_flag && new.anchor() != self.enrolment.token.anchor() {
            tracing::warn!(
                "the cluster has replaced its token key, so no new process can start with the token \
                 in --join; `corelane cluster token` makes a new one"
            );
        }
    }

    /// Switches to the next node after `failed` has failed.
    fn skip(&mut self, failed: &str) {
        if self.current != failed {
            return; // another connection has done so
        }
        let mut candidates: Vec<_> = self.enrolment.nodes.iter().chain(&self.seeds).collect();
        candidates.sort();
        candidates.dedup();
        let next = candidates.iter().find(|address| address.as_str() > failed);
        self.current = next.unwrap_or(&candidates[0]).to_string();
    }

    /// The error for a node whose certificate is not from the CA pinned in the token. It is never
    /// fatal once this client has joined, since another cluster may have taken over one node's
    /// address.
    fn anchor_mismatch(&mut self, address: &str) -> LightError {
        self.anchor_mismatches = self.anchor_mismatches.saturating_add(1);
        if !self.is_enrolled && self.anchor_mismatches >= ANCHOR_ATTEMPTS {
            return LightError::Rejected(TokenError::Invalid.to_string());
        }
        unavailable(address, &"this node does not know the token")
    }
}

impl From<serde_json::Error> for LightError {
    fn from(error: serde_json::Error) -> Self {
        Self::Failed(format!("a message does not decode: {error}"))
    }
}

fn unavailable(address: &str, error: &dyn std::fmt::Display) -> LightError {
    LightError::Unavailable(format!("{address}: {error}"))
}

fn flatten<T>(result: Result<io::Result<T>, tokio::time::error::Elapsed>) -> io::Result<T> {
    result?
}

async fn exchange(
    stream: &mut LightStream,
    call: u8,
    body: &[u8],
) -> io::Result<Result<Vec<u8>, LightError>> {
    stream.send(call, body).await?;
    let (outcome, body) = stream.receive(MAX_RESPONSE_BYTES).await?;
    let text = || String::from_utf8_lossy(&body).into_owned();
    Ok(match outcome {
        calls::OK => Ok(body),
        calls::REJECTED => Err(LightError::Rejected(text())),
        calls::UNAVAILABLE => Err(LightError::Unavailable(text())),
        _ => Err(LightError::Failed(text())),
    })
}

/// Randomized backoff between failed calls, so that members do not all retry at once.
#[derive(Debug, Default)]
pub struct Backoff {
    failures: u32,
}

impl Backoff {
    const FIRST: Duration = Duration::from_millis(100);
    /// Maximum number of times that the backoff doubles. The resulting 1.6 s pause allows several
    /// attempts before the cluster's lease for this worker or sidecar expires.
    const MAX_DOUBLINGS: u32 = 4;

    /// Waits before the next attempt. Only the second failure in a row is logged, since after the
    /// first one another node usually responds.
    pub async fn wait_after(&mut self, error: &LightError) {
        if self.failures == 1 {
            tracing::warn!("cannot reach the control plane, and keeps trying: {error}");
        }
        let limit = Self::FIRST * (1 << self.failures.min(Self::MAX_DOUBLINGS));
        self.failures = self.failures.saturating_add(1);
        tokio::time::sleep(limit / 2 + limit / 2_000 * (random() % 1_000) as u32).await;
    }

    /// Resets the backoff after a successful call.
    pub fn reset(&mut self) {
        if std::mem::take(&mut self.failures) > 1 {
            tracing::info!("the control plane answers again");
        }
    }
}
