//! Tracks which members are reachable, and picks each bucket's home: the member that decides for
//! it.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::protocol::FEATURE_LEVEL;
use crate::link::MemberId;
use crate::time::Nanos;

pub(super) const PING_INTERVAL: Nanos = Nanos(100 * Nanos::MILLISECOND.0);
/// Time without a response, in addition to two round trips, after which a member counts as down.
const SILENCE_TIMEOUT: Nanos = Nanos(250 * Nanos::MILLISECOND.0);
/// How long requests wait for the first link to a member, which may be far away.
pub(super) const CONNECT_TIMEOUT: Nanos = Nanos(2 * Nanos::SECOND.0);
/// How long a cluster member that has become reachable again is only sent copies of rate limit
/// buckets, before requests are forwarded to it.
const RETURN_DELAY: Nanos = Nanos(300 * Nanos::MILLISECOND.0);
/// How long a cluster member that is shutting down still owns its rate limit buckets, while it
/// copies them to their next owners.
const HANDOVER_TIME: Nanos = Nanos(2 * Nanos::SECOND.0);
/// Maximum plausible round-trip time between cluster members. A longer measurement indicates an
/// outage, not network latency.
const MAX_ROUND_TRIP: Nanos = Nanos::SECOND;

/// The placeholder member ID of the old process during an upgrade, whose real ID has passed to the
/// new process.
const GUEST: MemberId = MemberId::MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Health {
    Connecting,
    Up,
    Down,
    Returning { until: Nanos },
}

/// The progress of an exiting cluster member in handing over its rate limit buckets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Departure {
    /// The member copies its buckets to their next owners, and still owns them until this time.
    HandingOver { until: Nanos },
    /// The exiting member has handed over its buckets. It is chosen as an owner only if no other
    /// member is usable.
    Retired,
}

#[derive(Debug)]
struct Peer {
    health: Health,
    /// When the last pong or response arrived.
    last_contact: Nanos,
    round_trip: Option<Nanos>,
    has_pinged: bool,
    /// The feature level in the member's last heartbeat.
    level: Option<u32>,
}

#[derive(Debug, Default)]
pub(super) struct Peers {
    pub(super) me: MemberId,
    others: BTreeMap<MemberId, Peer>,
    /// The members that are about to exit. This node may be one of them.
    leaving: BTreeMap<MemberId, Departure>,
    /// When [`Self::silent`] last checked for unresponsive members. A long gap means that this node
    /// itself was paused.
    checked: Nanos,
    /// When the assignment of buckets to members last changed.
    changed: Option<Nanos>,
}

impl Peer {
    fn new(health: Health, now: Nanos) -> Self {
        Self { health, last_contact: now, round_trip: None, has_pinged: false, level: None }
    }
}

impl Peers {
    /// Sets the cluster members, and returns whether they have changed. If `are_joining` is set,
    /// new members are sent copies of the rate limit buckets before they may own any.
    pub(super) fn set_members(
        &mut self,
        me: MemberId,
        members: &[MemberId],
        are_joining: bool,
        now: Nanos,
    ) -> bool {
        let others = || members.iter().copied().filter(|member| *member != me);
        if self.me == me && self.others.keys().copied().eq(others()) {
            return false;
        }
        if self.others.is_empty() {
            self.checked = now;
        }
        (self.me, self.changed) = (me, Some(now));
        self.others.retain(|member, _| *member != me && members.contains(member));
        let health = if are_joining { Health::Down } else { Health::Connecting };
        for member in others() {
            self.others.entry(member).or_insert(Peer::new(health, now));
        }
        true
    }

    /// Sets the members that are about to exit, and advances their handovers. Returns whether the
    /// owners or replicas of buckets have changed.
    pub(super) fn set_leaving(&mut self, members: &[MemberId], now: Nanos) -> bool {
        let advance = |member: &MemberId| match self.leaving.get(member) {
            None => (*member, Departure::HandingOver { until: now.after(HANDOVER_TIME) }),
            Some(Departure::HandingOver { until }) if now >= *until => {
                (*member, Departure::Retired)
            }
            Some(departure) => (*member, *departure),
        };
        let leaving = members.iter().map(advance).collect();
        let has_changed = self.leaving != leaving;
        if has_changed {
            (self.leaving, self.changed) = (leaving, Some(now));
        }
        has_changed
    }

    /// Whether this node is about to exit.
    pub(super) fn is_leaving(&self) -> bool {
        self.leaving.contains_key(&self.me)
    }

    /// Hands this node's rate limit buckets over to the new process of a hot upgrade. From then on
    /// that process is treated as another cluster member, initially marked as down.
    pub(super) fn become_guest(&mut self, now: Nanos) {
        if !self.others.is_empty() {
            for peer in self.others.values_mut().filter(|peer| peer.health != Health::Down) {
                *peer = Peer::new(Health::Connecting, now);
            }
            self.others.insert(self.me, Peer::new(Health::Down, now));
        }
        (self.me, self.changed) = (GUEST, Some(now));
    }

    pub(super) fn is_guest(&self) -> bool {
        self.me == GUEST
    }

    /// Whether a bucket may have been owned by another member at some time after `since`.
    pub(super) fn have_homes_moved(&self, since: Nanos) -> bool {
        self.changed.is_some_and(|changed| changed >= since)
    }

    /// This node's member ID as a candidate owner of buckets; `None` while this process is draining
    /// after an upgrade.
    fn own_candidacy(&self) -> Option<MemberId> {
        (!self.is_guest()).then_some(self.me)
    }

    /// The number of members, including this node.
    pub(super) fn count(&self) -> usize {
        self.others.len() + 1
    }

    pub(super) fn all(&self) -> impl Iterator<Item = MemberId> {
        self.others.keys().copied()
    }

    pub(super) fn reachable(&self) -> impl Iterator<Item = MemberId> {
        self.all().filter(|member| self.is_reachable(*member))
    }

    pub(super) fn is_reachable(&self, member: MemberId) -> bool {
        self.others.get(&member).is_some_and(|peer| peer.health != Health::Down)
    }

    /// The estimated time that a message from `member` has travelled.
    pub(super) fn delay(&self, member: MemberId) -> Nanos {
        Nanos(self.others.get(&member).and_then(|peer| peer.round_trip).map_or(0, |it| it.0 / 2))
    }

    pub(super) fn max_round_trip(&self) -> Nanos {
        self.others.values().filter_map(|peer| peer.round_trip).max().unwrap_or_default()
    }

    /// The cluster member that owns `bucket` and decides its requests: the first usable one in
    /// rendezvous hash order.
    pub(super) fn home(&self, bucket: &[u8]) -> MemberId {
        let hash = rapidhash::v3::rapidhash_v3(bucket);
        let is_usable = |peer: &Peer| matches!(peer.health, Health::Connecting | Health::Up);
        let usable = self.others.iter().filter(|(_, peer)| is_usable(peer)).map(|(id, _)| *id);
        let is_retired = |member| self.leaving.get(&member) == Some(&Departure::Retired);
        usable
            .chain(self.own_candidacy())
            .max_by_key(|member| (!is_retired(*member), rank(hash, *member)))
            .unwrap_or(self.me)
    }

    /// The members that get copies of `bucket`: the first two reachable ones in its rendezvous hash
    /// order, except this node. Leaving members come last.
    pub(super) fn replicas(&self, bucket: &[u8]) -> Vec<MemberId> {
        let hash = rapidhash::v3::rapidhash_v3(bucket);
        let mut members: Vec<_> = self.reachable().chain(self.own_candidacy()).collect();
        members.sort_by_key(|it| (self.leaving.contains_key(it), Reverse(rank(hash, *it))));
        members.into_iter().take(2).filter(|member| *member != self.me).collect()
    }

    /// Records a response from `member`. Its pings do not count, since they do not show that this
    /// node's messages reach it.
    pub(super) fn record_contact(&mut self, member: MemberId, now: Nanos) {
        if let Some(peer) = self.others.get_mut(&member) {
            peer.last_contact = now;
        }
    }

    pub(super) fn set_level(&mut self, member: MemberId, level: u32) {
        if let Some(peer) = self.others.get_mut(&member) {
            peer.level = Some(level);
        }
    }

    /// The reachable members that are known to decode all messages of this release.
    pub(super) fn up_to_date(&self) -> impl Iterator<Item = MemberId> {
        self.reachable().filter(|member| self.others[member].level >= Some(FEATURE_LEVEL))
    }

    /// Whether a member is known to run a release before [`FEATURE_LEVEL`].
    pub(super) fn has_old_member(&self) -> bool {
        self.others.values().any(|peer| peer.level.is_some_and(|level| level < FEATURE_LEVEL))
    }

    /// Returns whether this is the member's first ping since it joined or was down.
    pub(super) fn is_first_ping(&mut self, member: MemberId, now: Nanos) -> bool {
        let Some(peer) = self.others.get_mut(&member).filter(|peer| !peer.has_pinged) else {
            return false;
        };
        peer.has_pinged = true;
        if let Health::Returning { until } = &mut peer.health {
            *until = now.after(RETURN_DELAY);
        }
        true
    }

    /// Records a heartbeat response from `member`, and returns whether the member was down.
    pub(super) fn pong(&mut self, member: MemberId, sent: Nanos, now: Nanos) -> bool {
        let is_guest = self.is_guest();
        let Some(peer) = self.others.get_mut(&member) else { return false };
        // A member accepts copies only once it knows the limits. From then on it pings the other
        // members, and responds to the pings of guests.
        let knows_limits = peer.has_pinged || is_guest;
        let sample = now.since(sent).min(MAX_ROUND_TRIP);
        let smoothed = peer.round_trip.map_or(sample, |old| Nanos((3 * old.0 + sample.0) / 4));
        (peer.last_contact, peer.round_trip) = (now, Some(smoothed));
        let was_down = peer.health == Health::Down;
        peer.health = match peer.health {
            Health::Down => Health::Returning { until: now.after(RETURN_DELAY) },
            Health::Returning { until } if now < until || !knows_limits => peer.health,
            Health::Returning { .. } => {
                self.changed = Some(now);
                Health::Up
            }
            Health::Connecting | Health::Up => Health::Up,
        };
        was_down
    }

    /// Marks `member` as down, and returns whether it was reachable until now.
    pub(super) fn mark_down(&mut self, member: MemberId, now: Nanos) -> bool {
        let Some(peer) = self.others.get_mut(&member) else { return false };
        peer.has_pinged = false;
        let was_reachable = std::mem::replace(&mut peer.health, Health::Down) != Health::Down;
        if was_reachable {
            self.changed = Some(now);
        }
        was_reachable
    }

    /// The reachable members that have been silent for too long.
    pub(super) fn silent(&mut self, now: Nanos) -> Vec<MemberId> {
        // This node sent no pings while it was paused, so that time does not count as silence.
        let pause = now.since(std::mem::replace(&mut self.checked, now)).since(PING_INTERVAL);
        let mut silent = Vec::new();
        for (member, peer) in self.others.iter_mut().filter(|(_, it)| it.health != Health::Down) {
            peer.last_contact = peer.last_contact.after(pause).min(now);
            let timeout = peer
                .round_trip
                .map_or(CONNECT_TIMEOUT, |trip| SILENCE_TIMEOUT.after(Nanos(2 * trip.0)));
            if now.since(peer.last_contact) > timeout {
                silent.push(*member);
            }
        }
        silent
    }
}

/// A member's rendezvous hash weight for a bucket. All releases must agree on it.
fn rank(bucket_hash: u64, member: MemberId) -> u64 {
    let pair = u128::from(bucket_hash) << 64 | u128::from(member);
    rapidhash::v3::rapidhash_v3(&pair.to_le_bytes())
}
