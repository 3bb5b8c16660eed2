//! How the control plane, which carries the calls between clusters, reaches a node's standby protocol.

use std::sync::{Arc, Mutex, OnceLock};

use replication::standby::{CallError, PeerReport, PullResult, Switched, SwitchoverError};

use crate::replication::handle::lock;
use crate::replication::port::Shared;

/// Maximum number of events that wait for the replication thread. Each sender repeats a lost one.
const MAX_EVENTS: usize = 256;

/// Receives the result of a call. Dropping it tells the caller that this node cannot serve the call.
pub type Completion<T> = Box<dyn FnOnce(T) + Send>;
/// Sends a standby's request to the named RemoteCluster, without blocking.
pub type SourceDialer = Box<dyn Fn(&str, Vec<u8>, Completion<PullResult>) + Send + Sync>;

pub(super) enum Event {
    Peer(String, PeerReport),
    Request(Vec<u8>, Completion<Vec<u8>>),
    Response(u64, PullResult),
    Switchover(bool, Completion<Result<Switched, SwitchoverError>>),
}

/// The mailbox of the standby protocol. Shards never take its lock.
pub struct StandbyLink {
    shared: Arc<Shared>,
    /// `None` while the cache is not replicated.
    events: Mutex<Option<Vec<Event>>>,
    dialer: OnceLock<SourceDialer>,
}

impl StandbyLink {
    pub(in crate::replication) fn new(shared: Arc<Shared>) -> Arc<Self> {
        Arc::new(Self { shared, events: Mutex::default(), dialer: OnceLock::new() })
    }

    /// Sets the client for calls to the source. Only the first one counts.
    pub fn set_dialer(&self, dialer: SourceDialer) {
        let _ = self.dialer.set(dialer);
    }

    /// Reports the result of asking the RemoteCluster `name` for its pairing.
    pub fn report_peer(&self, name: &str, report: PeerReport) {
        self.post(Event::Peer(name.into(), report));
    }

    /// Serves a request of a standby.
    pub fn serve(&self, request: Vec<u8>, respond: Completion<Vec<u8>>) {
        self.post(Event::Request(request, respond));
    }

    /// Runs a switchover. This node must be the cache's primary.
    pub fn switch_over(
        &self,
        is_forced: bool,
        complete: Completion<Result<Switched, SwitchoverError>>,
    ) {
        self.post(Event::Switchover(is_forced, complete));
    }

    fn post(&self, event: Event) {
        // The thread has one call in flight, and would wait for its response for ever.
        let is_awaited = matches!(event, Event::Response(..));
        if let Some(events) =
            lock(&self.events).as_mut().filter(|it| is_awaited || it.len() < MAX_EVENTS)
        {
            events.push(event);
            self.shared.wake_thread();
        }
    }

    pub(super) fn set_open(&self, is_open: bool) {
        *lock(&self.events) = is_open.then(Vec::new);
    }

    pub(super) fn take_events(&self) -> Vec<Event> {
        lock(&self.events).as_mut().map(std::mem::take).unwrap_or_default()
    }

    pub(super) fn pull(self: &Arc<Self>, source: &str, call: u64, request: Vec<u8>) {
        let link = self.clone();
        let complete = Box::new(move |result| link.post(Event::Response(call, result)));
        match self.dialer.get() {
            Some(dial) => dial(source, request, complete),
            None => complete(Err(CallError::Starting)),
        }
    }
}
