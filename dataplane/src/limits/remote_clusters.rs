//! Connects the router to the control plane, which makes and receives the calls between clusters
//! that share limits.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::time::Duration;

use driver::Waker;
use limit::managed::{Call, Router};
use shards::time::Nanos;

/// Receives the response to a call between clusters.
pub type Completion = Box<dyn FnOnce(io::Result<Vec<u8>>) + Send>;
/// Starts a call to the named RemoteCluster. It must not block.
pub type ClusterDialer = Box<dyn Fn(&str, Vec<u8>, Completion) + Send>;

/// The result of this node's last call to another cluster.
#[derive(Clone, Debug)]
pub enum ClusterStatus {
    /// The cluster has responded.
    Responsive {
        /// The fingerprints of the limits that it shares.
        limits: Vec<u64>,
        /// The smoothed duration of calls.
        round_trip: Duration,
    },
    /// The call has failed.
    Failed(Arc<io::Error>),
}

enum Event {
    Dialer(ClusterDialer),
    Request(Vec<u8>, Completion),
    Response(String, io::Result<Vec<u8>>),
}

/// The control plane's handle for the calls between clusters.
#[derive(Clone)]
pub struct ClusterLinks {
    events: mpsc::Sender<Event>,
    service: Waker,
    statuses: Arc<Mutex<BTreeMap<String, ClusterStatus>>>,
}

impl ClusterLinks {
    fn send(&self, event: Event) {
        if self.events.send(event).is_ok() {
            self.service.wake();
        }
    }

    /// Sets the function with which the limit service calls other clusters.
    pub fn set_dialer(&self, dialer: ClusterDialer) {
        self.send(Event::Dialer(dialer));
    }

    /// Serves a call of another cluster, whose right to share limits has been checked.
    pub fn serve(&self, request: Vec<u8>, respond: Completion) {
        self.send(Event::Request(request, respond));
    }

    /// The status of the named RemoteCluster; `None` before the first call has ended.
    pub fn status(&self, cluster: &str) -> Option<ClusterStatus> {
        self.statuses.lock().unwrap_or_else(PoisonError::into_inner).get(cluster).cloned()
    }
}

/// The limit service's end of [`ClusterLinks`].
pub(super) struct RemoteClusters {
    pub(super) links: ClusterLinks,
    events: mpsc::Receiver<Event>,
    dialer: Option<ClusterDialer>,
    /// The calls of other clusters that wait for their responses, by the router's numbers.
    callers: BTreeMap<u64, Completion>,
}

impl RemoteClusters {
    pub(super) fn new(service: Waker) -> Self {
        let (sender, events) = mpsc::channel();
        let links = ClusterLinks { events: sender, service, statuses: Arc::default() };
        Self { links, events, dialer: None, callers: BTreeMap::new() }
    }

    /// Passes the requests and responses that have arrived to the router.
    pub(super) fn receive(&mut self, router: &mut Router, now: Nanos) {
        while let Ok(event) = self.events.try_recv() {
            match event {
                Event::Dialer(dialer) => self.dialer = Some(dialer),
                Event::Request(request, respond) => match router.serve_call(&request, now) {
                    Ok(number) => drop(self.callers.insert(number, respond)),
                    Err(error) => respond(Err(io::Error::new(io::ErrorKind::InvalidData, error))),
                },
                Event::Response(cluster, response) => {
                    router.finish_call(&cluster, response.as_deref().ok(), now);
                    let (limits, round_trip) = router.cluster_status(&cluster).unwrap_or_default();
                    let (limits, round_trip) =
                        (limits.to_vec(), Duration::from_nanos(round_trip.0));
                    let status = match response {
                        Ok(_) => ClusterStatus::Responsive { limits, round_trip },
                        Err(error) => ClusterStatus::Failed(Arc::new(error)),
                    };
                    self.record(cluster, status);
                }
            }
        }
    }

    fn record(&self, cluster: String, status: ClusterStatus) {
        let mut statuses = self.links.statuses.lock().unwrap_or_else(PoisonError::into_inner);
        let has_failed = matches!(statuses.get(&cluster), Some(ClusterStatus::Failed(_)));
        match &status {
            ClusterStatus::Failed(error) if !has_failed => {
                tracing::warn!(cluster, %error, "cannot share limits with a RemoteCluster; each side goes on with its share");
            }
            ClusterStatus::Responsive { .. } if has_failed => {
                tracing::info!(cluster, "a RemoteCluster shares limits again");
            }
            _ => {}
        }
        statuses.insert(cluster, status);
    }

    /// Starts the router's calls, and sends its responses.
    pub(super) fn send(&mut self, router: &mut Router) {
        for Call { cluster, body } in router.take_calls() {
            let (links, name) = (self.links.clone(), cluster.clone());
            let complete: Completion =
                Box::new(move |response| links.send(Event::Response(name, response)));
            match &self.dialer {
                Some(dial) => dial(&cluster, body, complete),
                None => complete(Err(io::Error::other(
                    "this cluster is not linked yet; see `corelane cluster export --share limits`",
                ))),
            }
        }
        for (number, response) in router.take_responses() {
            if let Some(respond) = self.callers.remove(&number) {
                respond(Ok(response));
            }
        }
    }
}
