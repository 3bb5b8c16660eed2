//! Redis and HTTP clients on every machine, which run throughout and check their responses.

use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use support::http_client::{HttpClient, content};
use support::http_server::{Upstream, site};
use support::machines::{Network, address};
use support::notify;

use super::cluster::{BACKEND, Cluster, HTTP, MAX_NODES, RESP};
use crate::cache::replication::history::History;

/// Response body sizes. The last one is large enough to be spliced.
const SIZES: [usize; 3] = [10, 20_000, 600_000];
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct Traffic {
    history: History,
    is_stopped: Arc<AtomicBool>,
    /// The HTTP client threads, each of which returns its number of complete responses.
    http_clients: Vec<JoinHandle<usize>>,
}

impl Traffic {
    pub(super) fn start(cluster: &Cluster) -> Self {
        let (mut history, is_stopped) = (History::default(), Arc::<AtomicBool>::default());
        let mut http_clients = Vec::new();
        for machine in 0..MAX_NODES {
            history.add_client(RESP, Some(cluster.machines.network(machine)));
            let (network, is_stopped) = (cluster.machines.network(machine), is_stopped.clone());
            http_clients.push(std::thread::spawn(move || download(&network, machine, &is_stopped)));
        }
        Self { history, is_stopped, http_clients }
    }

    /// Waits until the cache has acknowledged further writes.
    pub(super) fn wait_for_progress(&self) {
        self.history.wait_for_progress();
    }

    /// Stops the clients, and verifies the responses that they received.
    pub(super) fn check(self, cluster: &Cluster) {
        self.is_stopped.store(true, Ordering::Relaxed);
        let counts = self.http_clients.into_iter().map(|it| it.join().expect("correct bodies"));
        let responses: usize = counts.sum();
        assert!(responses > 0);
        notify(&format!("{responses} HTTP responses were correct"));
        let first = cluster.members().next().expect("a member");
        cluster.on(first, |node| self.history.check(node));
    }
}

/// Starts the HTTP backend, and moves this thread into the backend's network namespace for good.
/// Dropping the backend connects to its address, which must not happen on the host's network.
pub(super) fn backend(cluster: &Cluster) -> Upstream {
    cluster.machines.enter(BACKEND);
    Upstream::on(TcpListener::bind((address(BACKEND), 80)).expect("a port"), site)
}

/// Downloads bodies until it is stopped. Requests may fail while a node is down, but a complete
/// response must be the requested one.
fn download(network: &Network, machine: usize, is_stopped: &AtomicBool) -> usize {
    network.enter();
    let (mut connection, mut complete) = (None, 0);
    while !is_stopped.load(Ordering::Relaxed) {
        std::thread::sleep(REQUEST_INTERVAL);
        let Some(mut client) = connection.take().or_else(|| HttpClient::try_connect(HTTP).ok())
        else {
            continue;
        };
        let size = SIZES[complete % SIZES.len()];
        let path = format!("/bytes/{size}/{machine}-{complete}");
        if let Some(response) = client.try_get(&path).ok().filter(|response| response.status == 200)
        {
            assert!(response.body == content(&path, size), "{path} has another body");
            complete += 1;
            connection = Some(client);
        }
    }
    complete
}
