//! The latest status of each other node, and the comparison of wall clocks.

use std::collections::{BTreeMap, VecDeque};

use base::link::MemberId;
use base::time::{Nanos, UnixMs};

use super::message::RECORD_LEVEL;
use super::message::Status;
use super::millis;

pub(super) const STATUS_INTERVAL: Nanos = millis(250);
/// Time without a status message after which a node counts as unreachable.
const STATUS_TIMEOUT: Nanos = millis(1_000);
/// Maximum distance of a wall clock from the median of all nodes. Beyond it, the clock is skewed.
const MAX_CLOCK_SKEW_MS: i64 = 2_000;
/// Number of clock offset samples kept per peer. It exceeds the number of status messages that a
/// connection can buffer while this process is stalled, so that delayed samples cannot displace all
/// accurate ones.
const CLOCK_SAMPLES: usize = 20;

#[derive(Debug)]
struct Peer {
    status: Status,
    last_contact: Nanos,
    /// Samples of how far the peer's clock is ahead. Network delay lowers a sample, so the largest
    /// is the most accurate.
    clock_samples: VecDeque<i64>,
}

#[derive(Debug, Default)]
pub(super) struct Peers {
    peers: BTreeMap<MemberId, Peer>,
    /// How far this node's wall clock is ahead of the majority's; `None` while the skew is within
    /// the limit.
    pub(super) clock_skew_ms: Option<i64>,
}

impl Peers {
    pub(super) fn receive(&mut self, from: MemberId, status: Status, now: Nanos, wall: UnixMs) {
        let new = || Peer { status, last_contact: now, clock_samples: VecDeque::new() };
        let peer = self.peers.entry(from).or_insert_with(new);
        (peer.status, peer.last_contact) = (status, now);
        if peer.clock_samples.len() == CLOCK_SAMPLES {
            peer.clock_samples.pop_front();
        }
        peer.clock_samples.push_back(status.wall_clock.0.wrapping_sub(wall.0) as i64);
        self.compare_clocks(now);
    }

    /// The status of a node that is reachable.
    pub(super) fn status(&self, node: MemberId, now: Nanos) -> Option<&Status> {
        let peer =
            self.peers.get(&node).filter(|peer| now.since(peer.last_contact) < STATUS_TIMEOUT)?;
        Some(&peer.status)
    }

    /// The zone that `node` last reported, even if it is no longer reachable.
    pub(super) fn last_zone(&self, node: MemberId) -> Option<u64> {
        self.peers.get(&node).map(|peer| peer.status.domain.zone)
    }

    /// Whether `node` last reported an older release, which cannot read all journal record types of
    /// this one. `None` if it has not reported to this process.
    pub(super) fn is_old(&self, node: MemberId) -> Option<bool> {
        self.peers.get(&node).map(|peer| peer.status.record_level < RECORD_LEVEL)
    }

    fn compare_clocks(&mut self, now: Nanos) {
        let reachable =
            self.peers.values().filter(|peer| now.since(peer.last_contact) < STATUS_TIMEOUT);
        let measured = reachable.filter(|peer| peer.clock_samples.len() > 2);
        let mut offsets: Vec<i64> =
            measured.filter_map(|peer| peer.clock_samples.iter().max().copied()).collect();
        offsets.push(0);
        offsets.sort_unstable();
        let is_far = |offset: &i64| offset.saturating_abs() > MAX_CLOCK_SKEW_MS;
        let (lower, upper) = (offsets[(offsets.len() - 1) / 2], offsets[offsets.len() / 2]);
        // Without a majority the last verdict stays. It matters most just after the primary is lost.
        if offsets.len() > 1 && is_far(&lower) == is_far(&upper) {
            self.clock_skew_ms = is_far(&lower).then(|| lower.saturating_neg());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{FailureDomain, Health};

    #[test]
    fn a_wrong_clock_stays_wrong_when_one_of_three_nodes_is_lost() {
        let (mut peers, mut now) = (Peers::default(), Nanos(0));
        let mut record_contact = |nodes: &[MemberId], own_clock: u64| {
            for node in nodes.iter().cycle().take(100) {
                now = now.after(STATUS_INTERVAL);
                let (health, domain, wall_clock) =
                    (Health::Good, FailureDomain::default(), UnixMs(0));
                let status = Status {
                    version: 1,
                    incarnation: 1,
                    position: None,
                    health,
                    domain,
                    wall_clock,
                    set: 0,
                    capacity: Default::default(),
                    has_leader: true,
                    record_level: RECORD_LEVEL,
                    durable: None,
                    disk: None,
                    room: None,
                };
                peers.receive(*node, status, now, UnixMs(own_clock));
            }
            peers.clock_skew_ms
        };
        assert_eq!(record_contact(&[1], 60_000), None, "two nodes cannot tell which one is wrong");
        assert_eq!(record_contact(&[1, 2], 60_000), Some(60_000));
        assert_eq!(record_contact(&[1], 60_000), Some(60_000));
        assert_eq!(record_contact(&[1], 0), None);
    }
}
