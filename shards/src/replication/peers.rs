//! The latest status of each other node, and the comparison of wall clocks.

use std::collections::{BTreeMap, VecDeque};

use super::message::Status;
use super::millis;
use crate::link::MemberId;
use crate::time::{Nanos, UnixMs};

pub(super) const STATUS_INTERVAL: Nanos = millis(250);
/// A node without a status for this long counts as unreachable.
const STATUS_TIMEOUT: Nanos = millis(1_000);
/// A wall clock that is further from the median of all nodes is skewed.
const MAX_CLOCK_SKEW_MS: i64 = 2_000;
/// Clock readings that are kept of each node. More than a link buffers while this node is paused.
const CLOCK_SAMPLES: usize = 20;

#[derive(Debug)]
struct Peer {
    status: Status,
    heard: Nanos,
    /// How far the peer's clock seemed ahead. Delays lower a sample, so the largest is the best.
    clock_samples: VecDeque<i64>,
}

#[derive(Debug, Default)]
pub(super) struct Peers(BTreeMap<MemberId, Peer>);

impl Peers {
    pub(super) fn receive(&mut self, from: MemberId, status: Status, now: Nanos, wall: UnixMs) {
        let new = || Peer { status, heard: now, clock_samples: VecDeque::new() };
        let peer = self.0.entry(from).or_insert_with(new);
        (peer.status, peer.heard) = (status, now);
        if peer.clock_samples.len() == CLOCK_SAMPLES {
            peer.clock_samples.pop_front();
        }
        peer.clock_samples.push_back(status.wall_clock.0.wrapping_sub(wall.0) as i64);
    }

    /// The status of a node that is reachable.
    pub(super) fn status(&self, node: MemberId, now: Nanos) -> Option<&Status> {
        let peer = self.0.get(&node).filter(|peer| now.since(peer.heard) < STATUS_TIMEOUT)?;
        Some(&peer.status)
    }

    /// How far this node's wall clock is ahead of the majority's, if that is too far.
    pub(super) fn clock_skew_ms(&self, now: Nanos) -> Option<i64> {
        let reachable = self.0.values().filter(|peer| now.since(peer.heard) < STATUS_TIMEOUT);
        let measured = reachable.filter(|peer| peer.clock_samples.len() > 2);
        let mut offsets: Vec<i64> =
            measured.filter_map(|peer| peer.clock_samples.iter().max().copied()).collect();
        offsets.push(0);
        offsets.sort_unstable();
        // Of two medians the nearer one counts, so two nodes alone never accuse each other.
        let medians = [offsets[(offsets.len() - 1) / 2], offsets[offsets.len() / 2]];
        let median = medians.into_iter().min_by_key(|offset| offset.unsigned_abs())?;
        let skew = median.saturating_neg();
        (skew.saturating_abs() > MAX_CLOCK_SKEW_MS).then_some(skew)
    }
}
