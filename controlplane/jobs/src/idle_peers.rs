//! Connections to the scheduler's node that wait for the next tasks to forward.
//!
//! Without them, each request would cost a TLS handshake, and hold a local port for a minute.

use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

use raft::peer::Peer;

use super::job_state::SchedulerLocation;

const MAX_IDLE: usize = 64;
/// Time after which a connection is not reused. If it has broken, a request without IDs fails.
/// The next request closes such connections.
const MAX_IDLE_TIME: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct IdlePeers(Vec<IdlePeer>);

struct IdlePeer {
    peer: Peer,
    scheduler: SchedulerLocation,
    /// The thread whose runtime drives the connection.
    thread: ThreadId,
    since: Instant,
}

impl IdlePeers {
    /// Takes the most recently used connection of this thread to `scheduler`.
    pub(super) fn take(&mut self, scheduler: &SchedulerLocation) -> Option<Peer> {
        self.0.retain(|idle| idle.scheduler == *scheduler && idle.since.elapsed() < MAX_IDLE_TIME);

        let thread = thread::current().id();
        let position = self.0.iter().rposition(|idle| idle.thread == thread)?;
        Some(self.0.remove(position).peer)
    }

    pub(super) fn put(&mut self, scheduler: SchedulerLocation, peer: Peer) {
        if self.0.len() < MAX_IDLE {
            let thread = thread::current().id();
            self.0.push(IdlePeer { peer, scheduler, thread, since: Instant::now() });
        }
    }
}
