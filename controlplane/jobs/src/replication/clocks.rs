//! Compares this node's clock with those of the other voters, so that a wrong clock starts no job.
//!
//! A reading of another clock is extrapolated with the monotonic clock. It therefore stays valid
//! when the local clock is stepped, and when the remote voter fails.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use jiff::{SignedDuration, Timestamp};
use net::peer_services::JOB_CALLS;
use raft::NodeId;
use raft::peer::Peer;

use super::member::Member;
use crate::JobService;
use crate::job_state::lock;

/// The code of the peer call that returns a node's time in milliseconds since 1970. Earlier
/// releases reject it.
pub(super) const CLOCK: u8 = 20;

/// Maximum difference at which two clocks still count as agreeing.
const MAX_SKEW: SignedDuration = SignedDuration::from_secs(5);
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// How often each Raft voter reads the wall clocks of the other nodes, to detect skew.
const READ_INTERVAL: Duration = Duration::from_secs(30);
/// How long the scheduler trusts a clock comparison, as long as the local clock does not jump.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long to wait for the successor's election after a leadership transfer.
const TRANSFER_WAIT: Duration = Duration::from_millis(500);
/// Size of a local clock jump at which the scheduler compares the clocks immediately.
const MAX_JUMP: SignedDuration = SignedDuration::from_secs(1);

/// A wall clock reading, paired with the monotonic instant at which it was taken.
#[derive(Clone, Copy, Debug)]
struct Reading(Timestamp, Instant);

impl Reading {
    /// How far `now` is ahead of the clock that this reading was taken from.
    fn offset(self, now: Timestamp) -> SignedDuration {
        now.duration_since(self.0.saturating_add(self.1.elapsed()).unwrap_or(self.0))
    }
}

/// The latest readings of the other voters' clocks.
#[derive(Debug, Default)]
pub(crate) struct VoterClocks {
    readings: Mutex<BTreeMap<NodeId, Reading>>,
    /// The local clock's reading at the last comparison that found no skew.
    checked: Mutex<Option<Reading>>,
}

/// The error when this node's clock differs from those of a majority of the voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the clock of this node is {} s {} those of most voters; correct it",
    offset.as_secs().abs(),
    if offset.is_positive() { "ahead of" } else { "behind" }
)]
pub(crate) struct ClockSkew {
    /// The offset from the median of all voters' clocks.
    offset: SignedDuration,
}

#[derive(Debug, PartialEq, Eq)]
enum Comparison {
    Agreed,
    Skewed(ClockSkew),
    /// The local clock agrees with no majority of the Raft voters, but no majority shows it to be
    /// wrong either.
    Undecided,
}

/// Decides from the `offsets` to the other voters' clocks whether a majority agrees with the local
/// clock. If the local clock has just been stepped by `jump`, its reading before the step counts as
/// one more clock, which breaks the tie when a voter is unreachable.
fn compare(mut offsets: Vec<SignedDuration>, jump: SignedDuration, voters: usize) -> Comparison {
    let majority = voters / 2 + 1;
    if 1 + offsets.iter().filter(|offset| offset.abs() <= MAX_SKEW).count() >= majority {
        return Comparison::Agreed;
    }
    offsets.extend(Some(jump).filter(|jump| jump.abs() > MAX_SKEW));
    offsets.sort_unstable();
    // The median of all clocks is the last one of a majority, counted from the far end.
    let behind = offsets.get(majority - 1).filter(|offset| **offset < -MAX_SKEW);
    let ahead = offsets.iter().rev().nth(majority - 1).filter(|offset| **offset > MAX_SKEW);
    ahead
        .or(behind)
        .map_or(Comparison::Undecided, |&offset| Comparison::Skewed(ClockSkew { offset }))
}

impl JobService {
    /// How far each other voter's clock is ahead of this node's, in milliseconds. The values are
    /// also known for voters that no longer accept connections.
    pub fn voter_clock_offsets(&self) -> BTreeMap<NodeId, i64> {
        let Some(member) = self.shared.member.get() else { return BTreeMap::new() };
        let now = Timestamp::now();

        let readings = lock(&member.clocks.readings);
        readings.iter().map(|(node, it)| (*node, -it.offset(now).as_millis() as i64)).collect()
    }
}

impl Member {
    /// Reads the other voters' clocks periodically, so that fresh readings exist when this node
    /// becomes the leader.
    pub(super) async fn watch_clocks(self: Arc<Self>) {
        loop {
            let voters = self.group.status().voters;
            let is_stale = |node: &NodeId| {
                let reading = lock(&self.clocks.readings).get(node).copied();
                *node != self.node && reading.is_none_or(|it| it.1.elapsed() > READ_INTERVAL)
            };
            if voters.contains(&self.node) && voters.iter().any(is_stale) {
                self.read_clocks(|| false).await;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Reads the clocks of the other voters, until all have responded or `is_enough` returns true.
    async fn read_clocks(&self, is_enough: impl Fn() -> bool) {
        let status = self.group.status();
        let mut calls = FuturesUnordered::new();
        for (&node, address) in &status.members {
            if node != self.node && status.voters.contains(&node) {
                let mut peer = Peer::new(self.endpoint.clone(), node, address);
                calls.push(async move {
                    let call = peer.call(JOB_CALLS, CLOCK, b"null", CALL_TIMEOUT);
                    let body = tokio::time::timeout(CALL_TIMEOUT, call).await.ok()?.ok()?;
                    let time = Timestamp::from_millisecond(serde_json::from_slice(&body).ok()?);
                    Some((node, Reading(time.ok()?, Instant::now())))
                });
            }
        }
        while let Some(reading) = calls.next().await {
            lock(&self.clocks.readings).extend(reading);
            if is_enough() {
                break;
            }
        }
    }

    fn compare_clocks(&self, own: Reading) -> Comparison {
        let now = own.0.saturating_add(own.1.elapsed()).unwrap_or(own.0);
        let (voters, readings) = (self.group.status().voters, lock(&self.clocks.readings));
        let of_voters = readings.iter().filter(|(node, _)| voters.contains(node));
        let offsets = of_voters.map(|(_, reading)| reading.offset(now)).collect();
        let jump = lock(&self.clocks.checked).map(|before| before.offset(now));
        compare(offsets, jump.unwrap_or_default(), voters.len())
    }

    /// Checks `now`, just read from the local wall clock, against the other Raft voters' clocks. If
    /// it is skewed, transfers the leadership to another voter. Blocks only if the cached readings
    /// of their clocks do not confirm it.
    pub(crate) fn check_clock(&self, now: Timestamp) -> Result<(), ClockSkew> {
        let is_recent =
            |it: Reading| it.1.elapsed() < CHECK_INTERVAL && it.offset(now).abs() < MAX_JUMP;
        if lock(&self.clocks.checked).is_some_and(is_recent) {
            return Ok(());
        }
        let own = Reading(now, Instant::now());
        let is_agreed = || self.compare_clocks(own) == Comparison::Agreed;
        if !is_agreed() {
            // All clocks may have been set together.
            self.runtime.block_on(self.read_clocks(is_agreed));
        }
        if let Comparison::Skewed(skew) = self.compare_clocks(own) {
            self.runtime.block_on(self.hand_over_from(skew));
            return Err(skew);
        }
        *lock(&self.clocks.checked) = Some(own);
        Ok(())
    }

    /// Transfers the leadership to the most recently responding voter whose clock is near the
    /// median.
    async fn hand_over_from(&self, skew: ClockSkew) {
        let (now, voters) = (Timestamp::now(), self.group.status().voters);
        let readings = lock(&self.clocks.readings).clone().into_iter();
        let suitable = readings.filter(|(node, reading)| {
            voters.contains(node)
                && reading.offset(now).saturating_sub(skew.offset).abs() <= MAX_SKEW
        });
        if let Some((successor, _)) = suitable.max_by_key(|(_, reading)| reading.1) {
            // After a failure this node still leads, and checks its clock again.
            _ = tokio::time::timeout(CALL_TIMEOUT, self.group.transfer(successor)).await;
        }
        tokio::time::sleep(TRANSFER_WAIT).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_majority_decides() {
        let skewed =
            |seconds| Comparison::Skewed(ClockSkew { offset: SignedDuration::from_secs(seconds) });
        for (offsets, voters, expected) in [
            (&[][..], 1, Comparison::Agreed),
            (&[3_600, 5], 3, Comparison::Agreed),
            (&[3_600, 3_601], 3, skewed(3_600)),
            (&[-60, -6], 3, skewed(-6)),
            (&[-60, 60], 3, Comparison::Undecided),
            (&[60], 3, Comparison::Undecided),
            (&[60], 2, Comparison::Undecided),
            (&[0, 60, 61, 900], 5, skewed(60)),
            (&[0, 0, 60, 60], 5, Comparison::Agreed),
        ] {
            let read = offsets.iter().map(|it| SignedDuration::from_secs(*it)).collect();
            assert_eq!(
                compare(read, SignedDuration::ZERO, voters),
                expected,
                "{offsets:?} of {voters}"
            );
        }
        let hour = SignedDuration::from_hours(1);
        assert_eq!(compare(vec![hour], hour, 3), skewed(3_600), "a jump away from the other voter");
        assert_eq!(
            compare(vec![SignedDuration::ZERO], hour, 3),
            Comparison::Agreed,
            "a correction"
        );
    }
}
