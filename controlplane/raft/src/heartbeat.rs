//! Sends the leader's heartbeats and watches for them, so that openraft's tick can stay off.
//!
//! openraft's own clock ticks 25 times a second in each group, which is most of what an idle node
//! would cost. It runs only while nobody leads or the leader is silent: elections are left to
//! openraft.
//!
//! ```text
//! follower  heard of the leader <--silent for as long as an election waits at least--> openraft's clock runs
//! leader    heartbeat, rest, heartbeat, ...
//! ```

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use super::group::ELECTION_MS;
use super::network::Raft;

/// The heartbeat interval, well below the election timeout.
const BEAT: Duration = Duration::from_millis(240);
const SILENCE: Duration = Duration::from_millis(ELECTION_MS.0);
/// The sleep time of the Raft heartbeat task when it has no timer to wait for. In practice a
/// message from the leader or a role change wakes it first.
const LONG: Duration = Duration::from_secs(3_600);

const _: () = assert!(BEAT.as_millis() < SILENCE.as_millis());

/// Tracks the leader's last message on a follower.
#[derive(Debug)]
pub(super) struct LastContact {
    last: Mutex<Instant>,
    message: Notify,
}

impl Default for LastContact {
    fn default() -> Self {
        Self { last: Mutex::new(Instant::now()), message: Notify::default() }
    }
}

impl LastContact {
    /// Records a message from the leader.
    pub(super) fn receive(&self) {
        self.reset();
        self.message.notify_one();
    }

    fn reset(&self) {
        *self.last.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
    }

    /// Time since the last message from the Raft leader, or since tracking began if there has been
    /// none.
    pub(super) fn silence(&self) -> Duration {
        self.last.lock().unwrap_or_else(PoisonError::into_inner).elapsed()
    }
}

/// Sends heartbeats while this node is the Raft leader. On a follower, enables openraft's election
/// timer only once the leader has gone silent. Runs until the group stops.
pub(super) async fn keep(raft: Raft, last_contact: Arc<LastContact>) {
    let mut server = raft.server_metrics();
    let (mut leads, mut until) = (false, Instant::now());
    loop {
        tokio::select! {
            changed = server.changed() => {
                if changed.is_err() {
                    return;
                }
                let state = server.borrow_watched().state;
                if state.is_leader() != leads {
                    leads = !leads;
                    last_contact.reset();
                    until = Instant::now() + if leads { Duration::ZERO } else { SILENCE };
                }
            }
            () = last_contact.message.notified() => {
                if !leads {
                    raft.runtime_config().tick(false);
                    until = Instant::now() + SILENCE;
                }
            }
            () = sleep_until(until) => {
                raft.runtime_config().tick(!leads);
                until = Instant::now() + if leads { BEAT } else { LONG };
                if leads && raft.trigger().heartbeat().await.is_err() {
                    return;
                }
            }
        }
    }
}
