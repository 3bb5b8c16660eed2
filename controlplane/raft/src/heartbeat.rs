//! Sends the leader's heartbeats, and allows elections only while the leader is silent.
//!
//! A member that rejects the leader's messages, as on a full disk, passes none of them to openraft,
//! and must still not campaign.
//!
//! ```text
//! follower  heard of the leader <--silent for as long as an election waits at least--> may campaign
//! leader    heartbeat, rest, heartbeat, ...
//! ```
//! A leader that has lost its quorum pauses its heartbeats from time to time. The followers that it
//! still reaches would otherwise never vote, although a connected majority may need them.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use super::config::ELECTION_MS;
use super::mutant::Mutant;
use super::network::Raft;

/// The heartbeat interval, well below the election timeout.
const BEAT: Duration = Duration::from_millis(240);
const SILENCE: Duration = Duration::from_millis(ELECTION_MS.0);
/// The sleep time of the Raft heartbeat task when it has no timer to wait for. In practice a
/// message from the leader or a role change wakes it first.
const LONG: Duration = Duration::from_secs(3_600);

/// Time without a quorum after which a leader begins to pause. Shorter stalls cause no election.
const QUORUM_GRACE: Duration = Duration::from_secs(2);
/// The length of a pause. It covers a follower's lease and its election timeout.
const PAUSE: Duration = Duration::from_secs(2);
/// The time between two pauses, in which the leader can regain its quorum.
const PROBE: Duration = Duration::from_secs(1);

const _: () = assert!(BEAT.as_millis() < SILENCE.as_millis());
const _: () = assert!(PAUSE.as_millis() > 2 * ELECTION_MS.1 as u128);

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

/// Whether this node is a leader that must not contact its followers now.
pub(super) fn is_paused(raft: &Raft, last_contact: &LastContact) -> bool {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let mut voters = metrics.membership_config.membership().voter_ids();
    if !metrics.state.is_leader() || voters.all(|voter| voter == metrics.id) {
        return false;
    }

    // On a leader, the last contact is its election.
    let unconfirmed = metrics.last_quorum_acked.map(|acked| acked.elapsed());
    let is_paused = is_in_pause(unconfirmed.unwrap_or_else(|| last_contact.silence()));
    Mutant::NeverPauses.replace(is_paused, false)
}

fn is_in_pause(unconfirmed: Duration) -> bool {
    let Some(overdue) = unconfirmed.checked_sub(QUORUM_GRACE) else { return false };
    overdue.as_millis() % (PAUSE + PROBE).as_millis() < PAUSE.as_millis()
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
                    allow_elections(&raft, false);
                    until = Instant::now() + SILENCE;
                }
            }
            () = sleep_until(until) => {
                // A leader campaigns only after a transfer that has failed.
                allow_elections(&raft, true);
                until = Instant::now() + if leads { BEAT } else { LONG };
                let is_due = leads && !is_paused(&raft, &last_contact);
                if is_due && raft.trigger().heartbeat().await.is_err() {
                    return;
                }
            }
        }
    }
}

fn allow_elections(raft: &Raft, is_allowed: bool) {
    // Each call of the setter wakes openraft.
    let config = raft.runtime_config();
    if config.is_elect_enabled() != is_allowed {
        config.elect(is_allowed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_without_a_quorum_alternates_between_pauses_and_probes() {
        let paused = [0, 1_999, 2_000, 3_999, 4_000, 4_999, 5_000]
            .map(|millis| is_in_pause(Duration::from_millis(millis)));
        assert_eq!(paused, [false, false, true, true, false, false, true]);
    }
}
