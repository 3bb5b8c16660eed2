//! One run of `corelane cluster switchover`, at the primary of the cluster that is to become the source.

use base::pairing::{Handover, PairRole, Pairing};
use base::time::Nanos;

use super::Tick;
use super::receiver::{CopyState, Receiver};
use super::status::PairProblem;
use crate::millis;

/// Maximum lag at which the source is asked to seal, since its writes pause for that long.
const MAX_LAG: Nanos = millis(1_000);
/// Time for catching up and draining.
const DRAIN_TIMEOUT: Nanos = millis(6_000);
/// Time for which a forced switchover tries to drain the source, before it proceeds anyway.
const FORCED_DRAIN_TIMEOUT: Nanos = millis(2_000);
/// How long the result waits for the old source to become the standby.
const CONFIRM_TIMEOUT: Nanos = millis(2_000);
/// Maximum duration of a switchover, including the commits in Raft.
const SWITCHOVER_TIMEOUT: Nanos = millis(12_000);

/// The result of a switchover.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Switched {
    /// The name of the old source.
    pub peer: String,
    /// The new generation.
    pub generation: u64,
    /// The copy's lag at a forced promotion; `None` if no write is lost, and 0 for a sealed source.
    pub lost: Option<Nanos>,
}

/// Why a switchover has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SwitchoverError {
    /// The cluster has no pairing.
    #[error("this cluster is not a standby; spec.cluster.standbyOf of its Keyspace makes it one")]
    NotPaired,
    /// The cluster is the source.
    #[error("this cluster is the source; run the command at its standby, {0}")]
    IsSource(String),
    /// Another switchover is running.
    #[error("another switchover is in progress")]
    Busy,
    /// The standby's copy is incomplete.
    #[error(
        "this standby has no complete copy of {peer}, so even --force does not promote it; {}",
        describe_progress(.peer, .problem.as_ref())
    )]
    Incomplete {
        /// The name of the source.
        peer: String,
        /// Why the copy makes no progress.
        problem: Option<PairProblem>,
    },
    /// The source is unreachable, or rejects the standby.
    #[error("the source, {0}, {1}. With --force the switchover proceeds, and may lose writes")]
    Source(String, PairProblem),
    /// The source has not sealed, or the standby has not caught up.
    #[error(
        "the source, {0}, has not sent its last writes in time. It must be reachable, at most 1 s ahead, \
         and have a token of this cluster with --share keys. With --force the switchover proceeds, and may lose writes"
    )]
    TimedOut(String),
    /// The standby cannot store the source's last writes.
    #[error(
        "this standby cannot store the writes of {0}: its disk is full, has failed or is too slow; \
         `corelane status` has the reason"
    )]
    Congested(String),
    /// The outcome is unknown.
    #[error(
        "this cluster has no serving primary or no quorum; `corelane status` shows later whether it has \
         become the source"
    )]
    Interrupted,
}

fn describe_progress(source: &str, problem: Option<&PairProblem>) -> String {
    match problem {
        None => "`corelane status` shows the progress".into(),
        Some(problem @ PairProblem::Unreachable(_)) => format!(
            "{source} {problem}. If it is lost, remove standbyOf, and import the RDB file with this \
             cluster's earlier keys, such as before-resync.rdb in its primary's data directory"
        ),
        Some(problem) => format!("{source} {problem}"),
    }
}

/// What a switchover needs next.
#[derive(Debug)]
pub(super) enum Step {
    Wait,
    Propose(Pairing),
    /// Like `Propose`, but the keys must not change until Raft has decided.
    Promote(Pairing),
    Finish(Result<Switched, SwitchoverError>),
}

#[derive(Debug)]
pub(super) struct Switchover {
    is_forced: bool,
    started: Nanos,
    /// When the promotion was first proposed, and its result.
    promoted: Option<(Nanos, Switched)>,
}

impl Switchover {
    pub(super) fn new(is_forced: bool, now: Nanos) -> Self {
        Self { is_forced, started: now, promoted: None }
    }

    pub(super) fn has_timed_out(&self, now: Nanos) -> bool {
        now.since(self.started) >= SWITCHOVER_TIMEOUT
    }

    pub(super) fn step(
        &mut self,
        cx: &Tick<'_>,
        (own, peer): (&Pairing, Option<&Pairing>),
        receiver: Option<&Receiver>,
    ) -> Step {
        let (name, now) = (|| own.peer.clone(), cx.now.mono);
        match (own.role, receiver, &self.promoted) {
            (PairRole::Source, _, Some((at, result))) if result.generation == own.generation => {
                let is_confirmed = result.lost.is_some()
                    || peer.is_some_and(|peer| peer.generation == own.generation)
                    || now.since(*at) >= CONFIRM_TIMEOUT;
                let is_done = is_confirmed && cx.keys.takes_writes;
                if is_done { Step::Finish(Ok(result.clone())) } else { Step::Wait }
            }
            (PairRole::Sealed(_), ..) if self.is_forced => {
                self.promote(own.promote(None), Some(Nanos(0)), now)
            }
            (role, ..) if role.is_source() => Step::Finish(Err(SwitchoverError::IsSource(name()))),
            (_, Some(receiver), _) => self.drain(cx, own, receiver),
            _ if now.since(self.started) < DRAIN_TIMEOUT => Step::Wait,
            _ => Step::Finish(Err(SwitchoverError::Incomplete { peer: name(), problem: None })),
        }
    }

    /// Whether the copy must stop changing, so that it can be promoted by force.
    pub(super) fn should_force(&self, receiver: &Receiver, now: Nanos) -> bool {
        let is_late = now.since(self.started) >= FORCED_DRAIN_TIMEOUT;
        self.is_forced && receiver.position().is_some() && (is_late || !is_close(receiver, now))
    }

    fn drain(&mut self, cx: &Tick<'_>, own: &Pairing, receiver: &Receiver) -> Step {
        let (name, now) = (|| own.peer.clone(), cx.now.mono);
        let is_drained = receiver.drained_for.map(PairRole::Draining) == Some(own.role);
        match receiver.contents {
            CopyState::Copy(from) if is_drained && cx.is_final() => {
                let to = cx.view.log.tail();
                let handover =
                    Handover { from: (from.epoch, from.offset), to: (to.epoch, to.offset) };
                self.promote(own.promote(Some(handover)), None, now)
            }
            _ if is_drained => Step::Wait,
            _ if self.should_force(receiver, now) => match cx.is_final() {
                true => {
                    self.promote(own.promote(None), Some(receiver.lag.lag(now).max(millis(1))), now)
                }
                false => Step::Wait,
            },
            contents if now.since(self.started) >= DRAIN_TIMEOUT => {
                Step::Finish(Err(match (contents, &receiver.problem) {
                    (CopyState::Copy(_), Some(it)) => SwitchoverError::Source(name(), it.clone()),
                    _ if cx.keys.is_congested => SwitchoverError::Congested(name()),
                    (CopyState::Copy(_), None) => SwitchoverError::TimedOut(name()),
                    _ => SwitchoverError::Incomplete { peer: name(), problem: None },
                }))
            }
            CopyState::Copy(_) if own.role == PairRole::Standby && is_close(receiver, now) => {
                Step::Propose(own.with_role(PairRole::Draining(own.version + 1)))
            }
            _ => Step::Wait,
        }
    }

    fn promote(&mut self, next: Pairing, lost: Option<Nanos>, now: Nanos) -> Step {
        let result = Switched { peer: next.peer.clone(), generation: next.generation, lost };
        self.promoted = Some((now, result));
        Step::Promote(next)
    }
}

fn is_close(receiver: &Receiver, now: Nanos) -> bool {
    receiver.problem.is_none() && receiver.lag.lag(now) < MAX_LAG
}
