//! Tracks which members are reachable, and which are leaving.

use std::collections::BTreeMap;

use base::link::MemberId;
use base::time::Nanos;

use super::protocol::FEATURE_LEVEL;
use super::view::{GUEST, Member, View};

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
/// Change of a member's delay below which the shards keep the old value, so that heartbeats do not
/// wake them.
const DELAY_TOLERANCE: Nanos = Nanos(500_000);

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
    me: MemberId,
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
        if members.is_empty() && self.leaving.is_empty() {
            return false;
        }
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

    pub(super) fn is_alone(&self) -> bool {
        self.others.is_empty()
    }

    pub(super) fn is_down(&self, member: MemberId) -> bool {
        self.others.get(&member).is_some_and(|peer| peer.health == Health::Down)
    }

    pub(super) fn all(&self) -> impl Iterator<Item = MemberId> {
        self.others.keys().copied()
    }

    pub(super) fn max_round_trip(&self) -> Nanos {
        self.others.values().filter_map(|peer| peer.round_trip).max().unwrap_or_default()
    }

    /// Completes `draft` with the members, as the successor of the view `previous`.
    pub(super) fn view(&self, draft: &View, previous: &View) -> View {
        let member = |id, is_reachable, is_usable| Member {
            id,
            is_reachable,
            is_usable,
            is_leaving: self.leaving.contains_key(&id),
            is_retired: self.leaving.get(&id) == Some(&Departure::Retired),
            ..Member::default()
        };
        let other = |(&id, peer): (&MemberId, &Peer)| {
            let measured = Nanos(peer.round_trip.map_or(0, |trip| trip.0 / 2));
            let known = previous.member(id).map_or(Nanos(0), |member| member.delay);
            let is_close = known.0.abs_diff(measured.0) < DELAY_TOLERANCE.0;
            let is_usable = matches!(peer.health, Health::Connecting | Health::Up);
            Member {
                is_up_to_date: peer.level >= Some(FEATURE_LEVEL),
                delay: if is_close { known } else { measured },
                ..member(id, peer.health != Health::Down, is_usable)
            }
        };
        let is_old = |peer: &Peer| peer.level.is_some_and(|level| level < FEATURE_LEVEL);
        View {
            own: member(self.me, !self.is_guest(), !self.is_guest()),
            others: self.others.iter().map(other).collect(),
            has_old_member: self.others.values().any(is_old),
            homes_moved: self.changed,
            ..draft.clone()
        }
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
