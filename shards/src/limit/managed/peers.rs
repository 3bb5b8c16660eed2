//! Which members are reachable, and which of them is the home of a bucket.

use std::collections::BTreeMap;

use crate::link::MemberId;
use crate::time::Nanos;

pub(super) const PING_INTERVAL: Nanos = Nanos(100 * Nanos::MILLISECOND.0);
/// A member is down after this long without a response, plus two round trips.
const SILENCE_TIMEOUT: Nanos = Nanos(250 * Nanos::MILLISECOND.0);
/// How long requests wait for the first link to a member, which may be far away.
pub(super) const CONNECT_TIMEOUT: Nanos = Nanos(2 * Nanos::SECOND.0);
/// How long a member that is back receives copies before it receives requests.
const RETURN_DELAY: Nanos = Nanos(300 * Nanos::MILLISECOND.0);
/// Longer round trips are the result of an outage, not of distance.
const MAX_ROUND_TRIP: Nanos = Nanos::SECOND;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Health {
    Connecting,
    Up,
    Down,
    Returning { until: Nanos },
}

#[derive(Debug)]
struct Peer {
    health: Health,
    /// When the last pong or response arrived.
    heard: Nanos,
    round_trip: Option<Nanos>,
    has_pinged: bool,
}

#[derive(Debug, Default)]
pub(super) struct Peers {
    pub(super) me: MemberId,
    others: BTreeMap<MemberId, Peer>,
    /// When [`Self::silent`] last ran, to detect pauses of this node.
    checked: Nanos,
}

impl Peers {
    /// Returns whether the members have changed.
    pub(super) fn set_members(&mut self, me: MemberId, members: &[MemberId], now: Nanos) -> bool {
        let others = || members.iter().copied().filter(|member| *member != me);
        if self.me == me && self.others.keys().copied().eq(others()) {
            return false;
        }
        if self.others.is_empty() {
            self.checked = now;
        }
        self.me = me;
        self.others.retain(|member, _| *member != me && members.contains(member));
        for member in others() {
            let peer = Peer {
                health: Health::Connecting,
                heard: now,
                round_trip: None,
                has_pinged: false,
            };
            self.others.entry(member).or_insert(peer);
        }
        true
    }

    /// Members, including this node.
    pub(super) fn count(&self) -> usize {
        self.others.len() + 1
    }

    pub(super) fn all(&self) -> impl Iterator<Item = MemberId> {
        self.others.keys().copied()
    }

    pub(super) fn reachable(&self) -> impl Iterator<Item = MemberId> {
        self.all().filter(|member| self.is_reachable(*member))
    }

    /// The members that get no requests, since they are down or have only just returned.
    pub(super) fn absent(&self) -> impl Iterator<Item = MemberId> {
        let is_absent =
            |peer: &Peer| matches!(peer.health, Health::Down | Health::Returning { .. });
        self.others.iter().filter(move |(_, peer)| is_absent(peer)).map(|(member, _)| *member)
    }

    pub(super) fn is_reachable(&self, member: MemberId) -> bool {
        self.others.get(&member).is_some_and(|peer| peer.health != Health::Down)
    }

    pub(super) fn max_round_trip(&self) -> Nanos {
        self.others.values().filter_map(|peer| peer.round_trip).max().unwrap_or_default()
    }

    /// The first usable member in the bucket's rendezvous order.
    pub(super) fn home(&self, bucket: &[u8]) -> MemberId {
        let hash = rapidhash::v3::rapidhash_v3(bucket);
        let is_usable = |peer: &Peer| matches!(peer.health, Health::Connecting | Health::Up);
        let usable = self.others.iter().filter(|(_, peer)| is_usable(peer)).map(|(id, _)| *id);
        usable.chain([self.me]).max_by_key(|member| rank(hash, *member)).unwrap_or(self.me)
    }

    /// The other members among the first two reachable ones in the bucket's order.
    pub(super) fn replicas(&self, bucket: &[u8]) -> Vec<MemberId> {
        let hash = rapidhash::v3::rapidhash_v3(bucket);
        let mut members: Vec<_> = self.reachable().chain([self.me]).collect();
        members.sort_by_key(|member| std::cmp::Reverse(rank(hash, *member)));
        members.into_iter().take(2).filter(|member| *member != self.me).collect()
    }

    /// Notes a response. Pings do not count, since they prove only one direction.
    pub(super) fn heard(&mut self, member: MemberId, now: Nanos) {
        if let Some(peer) = self.others.get_mut(&member) {
            peer.heard = now;
        }
    }

    /// Returns whether this is the member's first ping since it joined or was down.
    pub(super) fn is_first_ping(&mut self, member: MemberId) -> bool {
        let peer = self.others.get_mut(&member);
        peer.is_some_and(|peer| !std::mem::replace(&mut peer.has_pinged, true))
    }

    /// Notes a pong, and returns whether the member was down.
    pub(super) fn pong(&mut self, member: MemberId, sent: Nanos, now: Nanos) -> bool {
        let Some(peer) = self.others.get_mut(&member) else { return false };
        let sample = now.since(sent).min(MAX_ROUND_TRIP);
        let smoothed = peer.round_trip.map_or(sample, |old| Nanos((3 * old.0 + sample.0) / 4));
        (peer.heard, peer.round_trip) = (now, Some(smoothed));
        let was_down = peer.health == Health::Down;
        peer.health = match peer.health {
            Health::Down => Health::Returning { until: now.after(RETURN_DELAY) },
            Health::Returning { until } if now < until => peer.health,
            _ => Health::Up,
        };
        was_down
    }

    /// Returns whether the member was reachable until now.
    pub(super) fn mark_down(&mut self, member: MemberId) -> bool {
        let Some(peer) = self.others.get_mut(&member) else { return false };
        peer.has_pinged = false;
        std::mem::replace(&mut peer.health, Health::Down) != Health::Down
    }

    /// The reachable members that have been silent for too long.
    pub(super) fn silent(&mut self, now: Nanos) -> Vec<MemberId> {
        // This node sent no pings while it was paused, so that time does not count as silence.
        let pause = now.since(std::mem::replace(&mut self.checked, now)).since(PING_INTERVAL);
        let mut silent = Vec::new();
        for (member, peer) in self.others.iter_mut().filter(|(_, it)| it.health != Health::Down) {
            peer.heard = peer.heard.after(pause).min(now);
            let timeout = peer
                .round_trip
                .map_or(CONNECT_TIMEOUT, |trip| SILENCE_TIMEOUT.after(Nanos(2 * trip.0)));
            if now.since(peer.heard) > timeout {
                silent.push(*member);
            }
        }
        silent
    }
}

/// A member's weight for a bucket. All releases must agree on it.
fn rank(bucket_hash: u64, member: MemberId) -> u64 {
    let pair = u128::from(bucket_hash) << 64 | u128::from(member);
    rapidhash::v3::rapidhash_v3(&pair.to_le_bytes())
}
