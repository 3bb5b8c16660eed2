//! Which of a job's due runs start, and which never do.
//!
//! Owns start deadlines, missed runs, overlap and jitter as one state machine. It is asked with the
//! time of the wall clock, which may jump; no run starts twice by that.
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

/// What becomes of a run that comes due while another of its job is active; CronJob's words.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ConcurrencyPolicy {
    /// Both run.
    #[default]
    Allow,
    /// It waits until the other has ended, as long as [`MissedRuns`] and the deadline let it.
    Forbid,
    /// The other is ended first.
    Replace,
}

/// Which runs start late, after an outage or a jump of the clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MissedRuns {
    /// None: a run starts within a minute, or never.
    Skip,
    /// The latest.
    #[default]
    Latest,
    /// All, the oldest first.
    All,
}

/// How late a run is that was not missed: as long as a change of leader may take, and more.
pub(crate) const ON_TIME: SignedDuration = SignedDuration::from_secs(60);

/// What a job asks for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LaunchPolicy {
    /// For runs that overlap.
    pub concurrency: ConcurrencyPolicy,
    /// For runs that are late.
    pub missed: MissedRuns,
    /// How late a run may start at all; `startingDeadlineSeconds`.
    pub deadline: Option<SignedDuration>,
    /// How long after its instant each run starts; see [`jitter`].
    pub delay: SignedDuration,
}

/// What has become of a job's runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Launches {
    /// Runs up to this instant have been started or dropped.
    decided: Timestamp,
    active: u32,
}

/// What to do now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Start the run of this instant.
    Start {
        /// The instant that names the run.
        scheduled: Timestamp,
        /// End the active runs first.
        replace: bool,
    },
    /// Runs that were due never start: those not decided before, up to this instant.
    Drop {
        /// The last of them, or later.
        until: Timestamp,
        /// In a word.
        why: Dropped,
    },
    /// Ask again at this instant.
    WaitUntil(Timestamp),
    /// Ask again when a run has ended.
    WaitForEnd,
    /// There will be no more runs.
    Finished,
}

/// Why a run never starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Dropped {
    /// Its time is too long ago.
    TooLate,
    /// A later one is due, too.
    Superseded,
    /// Another was active.
    StillActive,
}

impl LaunchPolicy {
    /// How late a run may start, if that has an end.
    pub(crate) fn longest_wait(&self) -> Option<SignedDuration> {
        match self.missed {
            MissedRuns::Skip => Some(self.deadline.unwrap_or(ON_TIME)),
            MissedRuns::Latest | MissedRuns::All => self.deadline,
        }
    }
}

impl Launches {
    /// Of a job whose runs after this instant count.
    #[must_use]
    pub fn after(since: Timestamp) -> Self {
        Self { decided: since, active: 0 }
    }

    /// Of a job whose runs up to an instant are decided, with so many active ones.
    #[must_use]
    pub fn resume(decided: Timestamp, active: u32) -> Self {
        Self { decided, active }
    }

    /// One of the active runs has ended.
    pub fn end(&mut self) {
        debug_assert!(self.active > 0, "each ends once");
        self.active = self.active.saturating_sub(1);
    }

    /// Runs that are active.
    #[must_use]
    pub fn active(&self) -> u32 {
        self.active
    }

    /// The next thing to do; to be asked until it says to wait.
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

    fn drop_until(&mut self, until: Timestamp, why: Dropped) -> Decision {
        self.decided = until;
        Decision::Drop { until, why }
    }
}

fn just_before(at: Timestamp) -> Timestamp {
    at.saturating_sub(SignedDuration::from_nanos(1)).unwrap_or(Timestamp::MIN)
}

/// The last run until `due`, given an earlier one or itself. Halves the time that is left, since
/// a schedule only looks ahead: thirty steps for an outage of years.
fn latest(schedule: &Schedule, zone: &TimeZone, first: Timestamp, due: Timestamp) -> Timestamp {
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
