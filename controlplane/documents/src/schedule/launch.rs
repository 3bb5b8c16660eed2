//! Decides which of a job's due runs start and which are dropped.
//!
//! One state machine covers start deadlines, missed runs, overlap and jitter. Its input is the wall
//! clock, which may jump; no run starts twice because of that.
//!
//! ```text
//!            decided                       now
//! -----o--------|-----o------o------o-------|------o---->
//!                     \_ missed ___/ \_ latest      \_ not due
//! ```

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use super::recurrence::Schedule;

/// How to treat a run that comes due while another run of its job is active, as in a Kubernetes
/// CronJob.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ConcurrencyPolicy {
    /// The runs may overlap.
    #[default]
    Allow,
    /// The new run waits until the active run has ended, unless the job's [`MissedRuns`] policy or
    /// its start deadline drops it first.
    Forbid,
    /// The active run is cancelled first.
    Replace,
}

/// Which runs start late, after an outage or a jump of the clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MissedRuns {
    /// No missed run starts: a run starts within a minute, or never.
    Skip,
    /// Only the latest missed run starts.
    #[default]
    Latest,
    /// All missed runs start, oldest first.
    All,
}

/// The start delay up to which a run does not count as missed. It is longer than a scheduler
/// failover takes.
pub const ON_TIME: SignedDuration = SignedDuration::from_secs(60);

/// A job's rules for starting its scheduled runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LaunchPolicy {
    /// How overlapping runs are treated.
    pub concurrency: ConcurrencyPolicy,
    /// Which missed runs start late.
    pub missed: MissedRuns,
    /// The maximum delay with which a run may still start (`startingDeadlineSeconds`).
    pub deadline: Option<SignedDuration>,
    /// How long after its scheduled time each run starts; see [`jitter`].
    pub delay: SignedDuration,
}

/// A job's position in its schedule, and its number of active runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Launches {
    /// All runs scheduled up to this time have been started or dropped.
    decided: Timestamp,
    active: u32,
}

/// The next action for a job, from [`Launches::decide`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Start the run that is due at `scheduled`.
    Start {
        /// The scheduled time of the run.
        scheduled: Timestamp,
        /// Whether the active runs must be cancelled first.
        replace: bool,
    },
    /// Drop all runs that are due up to `until` and have not started.
    Drop {
        /// All pending runs scheduled up to this time are dropped.
        until: Timestamp,
        /// Why the runs are dropped.
        reason: Dropped,
    },
    /// Decide again at this instant.
    WaitUntil(Timestamp),
    /// Decide again when a run has ended.
    WaitForEnd,
    /// There will be no more runs.
    Finished,
}

/// Why a run never starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Dropped {
    /// The run's start deadline has passed.
    TooLate,
    /// A later run is also due.
    Superseded,
    /// Another run of the job was active.
    StillActive,
}

impl LaunchPolicy {
    /// The maximum delay with which a run may still start under this policy; `None` if there is no
    /// limit.
    pub fn longest_wait(&self) -> Option<SignedDuration> {
        match self.missed {
            MissedRuns::Skip => Some(self.deadline.unwrap_or(ON_TIME)),
            MissedRuns::Latest | MissedRuns::All => self.deadline,
        }
    }
}

impl Launches {
    /// The state of a new job, whose runs are due after `since`.
    #[must_use]
    pub fn after(since: Timestamp) -> Self {
        Self { decided: since, active: 0 }
    }

    /// Restores the state of a job with `active` active runs, whose runs up to `decided` have been
    /// started or dropped.
    #[must_use]
    pub fn resume(decided: Timestamp, active: u32) -> Self {
        Self { decided, active }
    }

    /// Records that an active run has ended.
    pub fn end(&mut self) {
        debug_assert!(self.active > 0, "each ends once");
        self.active = self.active.saturating_sub(1);
    }

    /// The number of active runs.
    #[must_use]
    pub fn active(&self) -> u32 {
        self.active
    }

    /// Decides the job's next action. Call this repeatedly until it returns a wait or `Finished`.
    pub fn decide(
        &mut self,
        schedule: &Schedule,
        zone: &TimeZone,
        policy: &LaunchPolicy,
        now: Timestamp,
    ) -> Decision {
        let Some(first) = schedule.next(zone, self.decided) else { return Decision::Finished };
        let due = now.saturating_sub(policy.delay).unwrap_or(Timestamp::MIN);
        if first > due {
            let at = first.saturating_add(policy.delay).unwrap_or(Timestamp::MAX);
            return Decision::WaitUntil(at);
        }
        let oldest = policy.longest_wait().and_then(|late| due.checked_sub(late).ok());
        if let Some(oldest) = oldest.filter(|oldest| first < *oldest) {
            return self.drop_until(just_before(oldest), Dropped::TooLate);
        }
        let scheduled = match policy.missed {
            MissedRuns::All => first,
            _ => latest(schedule, zone, first, due),
        };
        if scheduled > first {
            return self.drop_until(just_before(scheduled), Dropped::Superseded);
        }
        let replace = match policy.concurrency {
            _ if self.active == 0 => false,
            ConcurrencyPolicy::Allow => false,
            ConcurrencyPolicy::Replace => true,
            ConcurrencyPolicy::Forbid if policy.missed == MissedRuns::Skip => {
                return self.drop_until(scheduled, Dropped::StillActive);
            }
            ConcurrencyPolicy::Forbid => return Decision::WaitForEnd,
        };
        self.decided = scheduled;
        self.active = if replace { 1 } else { self.active + 1 };
        Decision::Start { scheduled, replace }
    }

    fn drop_until(&mut self, until: Timestamp, reason: Dropped) -> Decision {
        self.decided = until;
        Decision::Drop { until, reason }
    }
}

/// Returns the instant one nanosecond before `at`.
pub fn just_before(at: Timestamp) -> Timestamp {
    at.saturating_sub(SignedDuration::from_nanos(1)).unwrap_or(Timestamp::MIN)
}

/// The last time in `first..=due` at which the schedule fires. Uses binary search, since a schedule
/// can only be searched forward; thirty steps cover an outage of years.
pub(super) fn latest(
    schedule: &Schedule,
    zone: &TimeZone,
    first: Timestamp,
    due: Timestamp,
) -> Timestamp {
    const RESOLUTION: SignedDuration = SignedDuration::from_secs(2);
    let next = |after| schedule.next(zone, after).filter(|run| *run <= due);
    let Some(mut latest) = next(first) else { return first }; // nearly always
    let mut end = due;
    loop {
        let left = end.duration_since(latest);
        if left < RESOLUTION {
            return next(latest).unwrap_or(latest);
        }
        let middle = latest.saturating_add(left / 2).unwrap_or(end);
        match next(middle) {
            Some(run) => latest = run,
            None => end = middle,
        }
    }
}
