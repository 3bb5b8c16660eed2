//! Carries usage across restarts, joins, upgrades and edits of a limit's scope.
//!
//! After each of these events a node may be responsible for buckets of which it has no copy. It
//! holds their operations briefly, while the other members send their copies.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::Coordinator;
use crate::limit::policy::limit_name;
use crate::limit::{Algorithm, LimitRule, Policies, Scope};
use crate::link::MemberId;
use crate::time::{Nanos, Now};

/// How long a restarted node waits to discover the other cluster members before it decides
/// cluster-wide rate limits from its own counts alone.
const STARTUP_TIMEOUT: Nanos = Nanos(4 * Nanos::SECOND.0);
/// How long a member waits for the other members to send their bucket copies.
const CATCH_UP_TIME: Nanos = Nanos(500 * Nanos::MILLISECOND.0);
/// Minimum time for which members exchange their copies of a rate limit's buckets after its `scope`
/// has changed.
const RESCOPE_TIME: Nanos = Nanos(5 * Nanos::SECOND.0);

#[derive(Debug, Default)]
pub(super) struct Transitions {
    /// After a restart, the time until which operations on strictly consistent quotas wait for
    /// other members' bucket copies.
    startup_until: Nanos,
    /// Whether the next request restarts the post-restart wait for other cluster members
    /// (`startup_until`). Otherwise that wait could expire while the node is still loading its
    /// keys.
    is_starting: bool,
    /// The time until which operations on cluster-wide quotas wait for bucket copies, after this
    /// node has first learned of the other members.
    join_until: Nanos,
    /// Whether this node has already joined the cluster's shared rate limits. If so, a member that
    /// appears later is treated as newly joined.
    is_member: bool,
    /// The names of the durable rate limits whose `scope` setting has changed recently.
    rescoped: BTreeSet<String>,
    /// When a limit's scope last changed. A change resets it to `None`, and the next call that
    /// knows the time fills it in.
    rescoped_at: Option<Nanos>,
}

impl Transitions {
    /// Whether operations on this limit must wait until other members have sent their bucket
    /// copies.
    pub(super) fn holds(&mut self, rule: &LimitRule, now: Nanos) -> bool {
        if std::mem::take(&mut self.is_starting) {
            self.startup_until = now.after(STARTUP_TIMEOUT);
        }
        let is_recent = || self.rescoped_at.is_some_and(|at| now < at.after(CATCH_UP_TIME));
        rule.is_durable()
            && (rule.scope == Scope::Strict && now < self.startup_until
                || rule.scope != Scope::Node && now < self.join_until
                || self.is_rescoped(rule) && is_recent())
    }

    pub(super) fn is_rescoped(&self, rule: &LimitRule) -> bool {
        self.rescoped.contains(&rule.name)
    }
}

impl<T> Coordinator<T> {
    /// Applies a new configuration. Call [`Self::set_members`] afterwards.
    pub fn set_policies(&mut self, policies: Arc<Policies>) {
        let old = std::mem::replace(&mut self.policies, policies);
        for rule in self.policies.managed_rules().filter(|rule| rule.is_durable()) {
            if old.managed(rule.name.as_bytes()).is_some_and(|old| old.scope != rule.scope) {
                self.transitions.rescoped.insert(rule.name.clone());
                self.transitions.rescoped_at = None;
                self.resync = Some(Box::default());
                if rule.scope == Scope::Node {
                    self.store.drop_ledgers(|name| limit_name(name) == rule.name.as_bytes());
                }
            }
        }
    }

    /// Sets the members of the cluster, which must be sorted. They are ignored while no limit has
    /// `scope: cluster`.
    pub fn set_members(&mut self, me: MemberId, members: &[MemberId], now: Now) {
        if self.peers.is_guest() {
            return;
        }
        let (state, is_alone) = (&mut self.transitions, members.len() < 2);
        let caught_up = now.mono.after(if is_alone { Nanos(0) } else { CATCH_UP_TIME });
        if !members.is_empty() {
            (state.startup_until, state.is_starting) = (state.startup_until.min(caught_up), false);
        }
        let is_rescope_over = now.mono.since(*state.rescoped_at.get_or_insert(now.mono))
            > RESCOPE_TIME
            && self.resync.is_none();
        if is_alone || is_rescope_over {
            state.rescoped.clear();
        }
        let is_sharing = self.policies.has_cluster_limits() || !state.rescoped.is_empty();
        let members = if is_sharing { members } else { &[] };
        let was_member = std::mem::replace(&mut state.is_member, members.contains(&me));
        if state.is_member && !was_member {
            state.join_until = caught_up;
        }
        if self.peers.set_members(me, members, was_member, now.mono) {
            self.store.set_mixed(self.peers.has_old_member());
            self.reroute(now);
        }
    }

    /// Sets the members that are about to exit. They copy their buckets to the staying members, and
    /// then forward all operations to those. Call this before each [`Self::tick`].
    pub fn set_leaving(&mut self, members: &[MemberId], now: Now) {
        if self.peers.set_leaving(members, now.mono) {
            self.reroute(now);
        }
    }

    /// Whether a limit's buckets are replicated to other members. A leaving member also hands over
    /// short-lived buckets, but not concurrency slots, which only the member that granted them can
    /// release.
    pub(super) fn is_copied(&self, rule: &LimitRule) -> bool {
        rule.is_durable()
            || rule.scope == Scope::Eventual
            || self.peers.is_leaving() && rule.algorithm != Algorithm::Concurrency
    }

    /// Delays operations on cluster-wide quotas until the other members are known and have sent
    /// their copies of the buckets. Otherwise a restarted node would admit requests against quotas
    /// that are already used up.
    pub fn await_members(&mut self, now: Now) {
        self.transitions.startup_until = now.mono.after(STARTUP_TIMEOUT);
        self.transitions.is_starting = true;
    }

    /// Hands this node's cluster membership over to the new process of a hot upgrade.
    ///
    /// From now on this coordinator owns no bucket. It forwards operations on cluster-wide limits
    /// to the members, which handle them in [`Self::respond`].
    pub fn become_guest(&mut self, now: Now) {
        // A guest sends plain charges, since members do not know who it is.
        self.store.origin = None;
        self.peers.become_guest(now.mono);
        self.reroute(now);
    }

    /// Saves all durable buckets, not only the changed ones, for the new process of an upgrade that
    /// has no file to load them from.
    pub fn save_all(&mut self, now: Now) {
        let policies = &self.policies;
        self.store.mark_unsaved(|name| policies.managed(name).is_some_and(LimitRule::is_durable));
        self.save(now);
    }
}
