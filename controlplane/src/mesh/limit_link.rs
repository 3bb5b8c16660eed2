//! The connection over which a sidecar asks a node to evaluate rate limits with `scope: cluster`.

use std::fmt;
use std::pin::Pin;
use std::time::{Duration, Instant};

use net::light::{LightClient, LightError, NEAR, calls};
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// Deadline of a call that requests wait for, including its connect and its repetition.
const TIMEOUT: Duration = Duration::from_secs(2);
/// How long a silent node may still respond to a call that has missed its deadline.
const LATE_TIMEOUT: Duration = Duration::from_secs(600);
/// Time after which slow calls to the same node start another search for a nearer one.
const SEARCH_INTERVAL: Duration = Duration::from_secs(300);

/// One operation on a rate limit bucket.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LimitCall {
    /// The bucket key: the limit's name and its key values, separated by colons.
    pub bucket: Vec<u8>,
    /// The rate limit operation, encoded as a frame of the data plane's rate limit protocol.
    pub frame: Vec<u8>,
}

type Response = Result<Vec<Vec<u8>>, LightError>;

/// A call in progress, which returns its client at the end.
struct OpenCall(Pin<Box<dyn Future<Output = (LightClient, Response)> + Send>>);

impl fmt::Debug for OpenCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OpenCall")
    }
}

/// A sidecar's connection for cluster-scoped rate limits. It connects at the first call, and moves
/// to the nearest node if calls are slow.
#[derive(Debug)]
pub struct LimitLink {
    runtime: Handle,
    client: LightClient,
    /// The search for the nearest node, which runs beside the calls.
    search: Option<JoinHandle<Option<LightClient>>>,
    /// The node that was in use after the last search, and when that search ended.
    chosen: Option<(String, Instant)>,
    /// The last call, if it has missed its deadline. The next call cancels it.
    overdue: Option<OpenCall>,
}

impl LimitLink {
    pub(super) fn new(runtime: Handle, client: LightClient) -> Self {
        Self { runtime, client, search: None, chosen: None, overdue: None }
    }

    /// Blocks until the node has returned a response frame for each call.
    ///
    /// # Errors
    /// See [`LightError`].
    pub fn decide(&mut self, batch: &[LimitCall]) -> Result<Vec<Vec<u8>>, LightError> {
        self.finish_search();
        let started = Instant::now();
        let response = self.call(batch)?;
        if started.elapsed() > NEAR {
            self.start_search();
        }
        Ok(response)
    }

    /// Like [`Self::decide`], but never repeats the call, which a silent node may have applied.
    ///
    /// # Errors
    /// See [`LightError`].
    pub fn decide_once(&mut self, batch: &[LimitCall]) -> Result<Vec<Vec<u8>>, LightError> {
        self.overdue = None;
        self.runtime.block_on(self.client.call_json(calls::LIMITS, &batch, TIMEOUT))
    }

    /// Goes on waiting for the last [`Self::decide`] in the background, if that has timed out. `handle`
    /// gets the frames if the node responds after all.
    pub fn on_late_response(&mut self, handle: impl FnOnce(Vec<Vec<u8>>) + Send + 'static) {
        let Some(OpenCall(call)) = self.overdue.take() else { return };

        self.runtime.spawn(async move {
            if let (_, Ok(frames)) = call.await {
                handle(frames);
            }
        });
    }

    /// Connects to a node, which may take longer than a request should wait. After a failure, the next
    /// call goes to another node.
    ///
    /// # Errors
    /// See [`LightError`].
    pub fn find_node(&mut self) -> Result<(), LightError> {
        self.decide_once(&[]).map(drop)
    }

    fn start_search(&mut self) {
        let is_recent = |(address, time): &(String, Instant)| {
            time.elapsed() < SEARCH_INTERVAL && *address == self.client.address()
        };
        if self.search.is_none() && !self.chosen.as_ref().is_some_and(is_recent) {
            self.search = Some(self.runtime.spawn(self.client.find_nearest(calls::LIMITS, b"[]")));
        }
    }

    fn finish_search(&mut self) {
        let Some(search) = self.search.take_if(|search| search.is_finished()) else { return };
        if let Ok(Some(nearest)) = self.runtime.block_on(search) {
            self.client = nearest;
        }
        self.chosen = Some((self.client.address(), Instant::now()));
    }

    fn call(&mut self, batch: &[LimitCall]) -> Response {
        self.overdue = None;
        let body = serde_json::to_vec(batch)?;
        let address = self.client.address();

        let spare = self.client.another();
        let client = std::mem::replace(&mut self.client, spare);
        let mut call = Box::pin(call_with_retry(client, body));

        match self.runtime.block_on(async { timeout(TIMEOUT, &mut call).await }) {
            Ok((client, response)) => {
                self.client = client;
                response
            }
            Err(_) => {
                self.overdue = Some(OpenCall(call));
                self.client.leave(&address);
                Err(LightError::Unavailable(format!("{address}: no response")))
            }
        }
    }
}

async fn call_with_retry(mut client: LightClient, body: Vec<u8>) -> (LightClient, Response) {
    let started = Instant::now();
    let mut response = client.call(calls::LIMITS, &body, LATE_TIMEOUT).await;

    // The node closes an idle connection, and another node may answer.
    if matches!(response, Err(LightError::Unavailable(_))) && started.elapsed() < TIMEOUT {
        response = client.call(calls::LIMITS, &body, LATE_TIMEOUT).await;
    }

    (client, response.and_then(|body| Ok(serde_json::from_slice(&body)?)))
}
