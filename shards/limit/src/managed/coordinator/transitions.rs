//! Carries usage across restarts, joins, upgrades and edits of a limit's scope.
//!
//! After each of these events a node may be responsible for buckets of which it has no copy. It
//! holds their operations briefly, while the other members send their copies.

use std::collections::BTreeSet;
use std::sync::Arc;

use base::time::{Nanos, Now};

use super::Coordinator;
use super::exchange::Resend;
use crate::managed::mail::Notice;
use crate::managed::partners::SharedConfig;
use crate::managed::view::View;
use crate::{Algorithm, LimitRule, Policies, Scope};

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
    /// When a limit's scope last changed.
    rescoped_at: Nanos,
    /// Whether the limit service has been notified that this shard needs the other members.
    is_sharing: bool,
    /// Whether new operations wait, because the process is leaving the cluster.
    pub(super) is_paused: bool,
}

impl Transitions {
    /// Whether operations on this limit must wait until the other members are known, or have
    /// sent their bucket copies.
    pub(super) fn holds(&mut self, rule: &LimitRule, view: &View, now: Nanos) -> bool {
        if std::mem::take(&mut self.is_starting) {
            self.startup_until = now.after(STARTUP_TIMEOUT);
        }
        if rule.scope != Scope::Node && !view.is_active {
            return true;
        }
        self.awaits_copies(rule, now)
    }

    pub(super) fn awaits_copies(&self, rule: &LimitRule, now: Nanos) -> bool {
        rule.is_durable()
            && (rule.scope == Scope::Strict && now < self.startup_until
                || rule.scope != Scope::Node && now < self.join_until
                || self.is_rescoped(rule) && now < self.rescoped_at.after(CATCH_UP_TIME))
    }

    pub(super) fn is_rescoping(&self) -> bool {
        !self.rescoped.is_empty()
    }

    pub(super) fn is_rescoped(&self, rule: &LimitRule) -> bool {
        self.rescoped.contains(&rule.name)
    }
}

impl<T: Copy> Coordinator<T> {
    /// Applies the shard's configuration, if it is a new one.
    #[inline]
    pub fn set_policies(&mut self, policies: &Arc<Policies>, now: Nanos) {
        if !Arc::ptr_eq(&self.policies, policies) {
            self.replace_policies(policies.clone(), now);
        }
    }

    #[cold]
    fn replace_policies(&mut self, policies: Arc<Policies>, now: Nanos) {
        let old = std::mem::replace(&mut self.policies, policies);
        for rule in self.policies.managed_rules().filter(|rule| rule.is_durable()) {
            if old.managed(rule.name.as_bytes()).is_some_and(|old| old.scope != rule.scope) {
                self.transitions.rescoped.insert(rule.name.clone());
                self.transitions.rescoped_at = now;
                self.passes.restart_resync();
            }
        }
        let shared = SharedConfig::of(&self.policies);
        self.shared.set_policies(&self.policies);
        if shared != SharedConfig::of(&old) {
            self.exchange.repeat(Resend::All);
            if self.shard.0 == 0 {
                self.output.outbox.for_service().notices.push(Notice::Shared(shared));
            }
        }
        self.follow_transitions(now);
    }

    /// Updates the waits after a change of the view, the limits or the time, and notifies the limit
    /// service whether this shard needs the other members.
    pub(super) fn follow_transitions(&mut self, now: Nanos) {
        self.shared.follow(&self.view, now);
        let (state, view) = (&mut self.transitions, &self.view);
        let is_alone = view.directory_len < 2;
        let caught_up = now.after(if is_alone { Nanos(0) } else { CATCH_UP_TIME });
        if view.directory_len > 0 {
            (state.startup_until, state.is_starting) = (state.startup_until.min(caught_up), false);
        }
        if view.is_active && is_alone
            || now.since(state.rescoped_at) > RESCOPE_TIME && !self.passes.is_resyncing()
        {
            state.rescoped.clear();
        }
        if !std::mem::replace(&mut state.is_member, view.is_member) && view.is_member {
            state.join_until = caught_up;
        }
        let is_sharing = self.policies.has_cluster_limits() || state.is_rescoping();
        if std::mem::replace(&mut state.is_sharing, is_sharing) != is_sharing {
            self.output.outbox.for_service().notices.push(Notice::Sharing(is_sharing));
        }
    }

    /// Whether this shard needs the other members of the cluster.
    pub fn is_sharing(&self) -> bool {
        self.transitions.is_sharing
    }

    /// Whether a limit's buckets are replicated to other members. A leaving member also hands over
    /// short-lived buckets, but not concurrency slots, which only the member that granted them can
    /// release.
    pub(super) fn is_copied(&self, rule: &LimitRule) -> bool {
        rule.is_durable()
            || rule.scope == Scope::Eventual
            || self.view.own.is_leaving && rule.algorithm != Algorithm::Concurrency
    }

    /// Delays operations on cluster-wide quotas until the other members are known and have sent
    /// their copies of the buckets. Otherwise a restarted node would admit requests against quotas
    /// that are already used up.
    pub fn await_members(&mut self, now: Now) {
        self.transitions.startup_until = now.mono.after(STARTUP_TIMEOUT);
        self.transitions.is_starting = true;
    }
}
