//! Decides when silent workers are given up. It reads no clock: times are the scheduler's uptime.
//!
//! When most workers fall silent together, the cause is more likely the network or an overloaded
//! scheduler than their death. Repeating their runs would add load, so their leases are extended.
//! The same holds while workers are still returning to a new scheduler.

use std::time::Duration;

use super::FastMap;
use super::state::WorkerId;

/// Minimum number of workers among which a silent majority counts as an outage.
const MIN_WORKERS: usize = 3;

#[derive(Clone, Copy, Debug)]
struct Lease {
    renewed: Duration,
    timeout: Duration,
    runs_commands: bool,
    /// Whether the worker fell silent in an outage. This lasts while others return, so that the
    /// first to return do not take over the runs of the last.
    is_extended: bool,
    /// Whether the worker has had no contact with this scheduler yet.
    is_inherited: bool,
}

impl Lease {
    /// Workers that fall silent together differ by a heartbeat, so this is less than the timeout.
    fn is_silent(&self, now: Duration) -> bool {
        now - self.renewed > self.timeout / 2
    }
}

/// The result of [`Leases::check`].
#[derive(Debug, Default, PartialEq, Eq)]
pub struct LeaseChanges {
    /// The workers whose leases have just been extended. They should get no new attempts.
    pub extended: Vec<WorkerId>,
    /// The workers to give up, each with the length of its lease.
    pub expired: Vec<(WorkerId, Duration)>,
}

/// The leases of all workers with one scheduler.
#[derive(Debug)]
pub struct Leases {
    leases: FastMap<WorkerId, Lease>,
    outage_factor: u32,
    /// When the latest worker has connected.
    last_arrival: Option<Duration>,
}

impl Leases {
    /// In an outage, leases last `outage_factor` times as long.
    #[must_use]
    pub fn new(outage_factor: u32) -> Self {
        Self { leases: FastMap::default(), outage_factor, last_arrival: None }
    }

    /// Starts or renews a lease, and returns whether it had been extended.
    pub fn renew(
        &mut self,
        worker: WorkerId,
        timeout: Duration,
        runs_commands: bool,
        now: Duration,
    ) -> bool {
        let lease =
            Lease { renewed: now, timeout, runs_commands, is_extended: false, is_inherited: false };
        let old = self.leases.insert(worker, lease);

        if old.is_none_or(|old| old.is_inherited) {
            self.last_arrival = Some(now);
        }
        old.is_some_and(|old| old.is_extended)
    }

    /// Starts the lease of a worker that had running attempts under the previous scheduler.
    pub fn inherit(&mut self, worker: WorkerId, timeout: Duration) {
        let lease = Lease {
            renewed: Duration::ZERO,
            timeout,
            runs_commands: worker.is_light(),
            is_extended: false,
            is_inherited: true,
        };
        self.leases.insert(worker, lease);
    }

    /// Whether workers are still returning to this scheduler, which then waits for the others.
    pub(super) fn are_workers_returning(&self, timeout: Duration, now: Duration) -> bool {
        now <= timeout * self.outage_factor
            && self.last_arrival.is_some_and(|arrival| now - arrival <= timeout / 2)
    }

    pub(super) fn remove(&mut self, worker: WorkerId) {
        self.leases.remove(&worker);
    }

    pub(super) fn contains(&self, worker: WorkerId) -> bool {
        self.leases.contains_key(&worker)
    }

    /// The number of silent workers that keep their runs only because of an outage.
    pub(super) fn silent_workers(&self) -> usize {
        self.leases.values().filter(|lease| lease.is_extended).count()
    }

    /// Extends and ends leases. `is_queued` tells whether a heartbeat of a worker has arrived and
    /// waits for the scheduler, which is no fault of the worker.
    pub fn check(&mut self, now: Duration, is_queued: impl Fn(WorkerId) -> bool) -> LeaseChanges {
        let mut changes = LeaseChanges::default();
        for (worker, lease) in self.leases.iter_mut().filter(|(_, it)| it.is_silent(now)) {
            if is_queued(*worker) {
                lease.renewed = now;
            }
        }
        // Nodes without `--worker` must not outvote the workers that run the commands.
        let is_outage = self.outage_factor > 1
            && (self.is_majority_silent(now, |_| true)
                || self.is_majority_silent(now, |lease| lease.runs_commands));
        let inherited = self.leases.values().find(|lease| lease.is_inherited);
        let are_returning = inherited.is_some_and(|it| self.are_workers_returning(it.timeout, now));

        self.leases.retain(|worker, lease| {
            if is_outage && lease.is_silent(now) && !lease.is_extended {
                lease.is_extended = true;
                changes.extended.push(*worker);
            }
            let length = lease.timeout * if lease.is_extended { self.outage_factor } else { 1 };
            let is_valid = now - lease.renewed <= length || lease.is_inherited && are_returning;
            changes.expired.extend((!is_valid).then_some((*worker, length)));
            is_valid
        });
        changes.extended.sort_unstable();
        changes.expired.sort_unstable();
        changes
    }

    fn is_majority_silent(&self, now: Duration, is_counted: fn(&Lease) -> bool) -> bool {
        let counted = self.leases.values().filter(|lease| is_counted(lease));
        let (silent, all) = counted
            .fold((0, 0), |(silent, all), it| (silent + usize::from(it.is_silent(now)), all + 1));
        all >= MIN_WORKERS && 2 * silent > all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(10);

    /// The second at which worker 0 is given up. `is_heard` tells whether a worker sends a
    /// heartbeat in a second. The first `commands` workers run commands.
    fn expiry(
        factor: u32,
        (workers, commands): (u64, u64),
        is_heard: impl Fn(u64, u64) -> bool,
    ) -> Option<u64> {
        let mut leases = Leases::new(factor);
        (0..100).find(|&second| {
            let now = Duration::from_secs(second);
            for worker in (0..workers).filter(|it| second == 0 || is_heard(*it, second)) {
                leases.renew(WorkerId(worker), TIMEOUT, worker < commands, now);
            }
            leases.check(now, |_| false).expired.iter().any(|(worker, _)| worker.0 == 0)
        })
    }

    #[test]
    fn only_a_silent_majority_of_three_or_more_is_awaited() {
        let cases =
            [((5, 5), 1, 11), ((4, 4), 2, 11), ((2, 2), 2, 11), ((3, 3), 2, 31), ((6, 3), 3, 31)];
        for (workers, silent, second) in cases {
            assert_eq!(
                expiry(3, workers, |it, _| it >= silent),
                Some(second),
                "{silent} of {workers:?}"
            );
        }
        assert_eq!(expiry(1, (3, 3), |_, _| false), Some(11));
    }

    #[test]
    fn the_last_worker_to_return_keeps_its_lease() {
        assert_eq!(expiry(3, (4, 4), |worker, second| second >= 28 - 5 * worker), None);
    }

    #[test]
    fn a_new_scheduler_waits_while_workers_return() {
        for (last_return, expected) in [(2, 11), (17, 23), (99, 31)] {
            let mut leases = Leases::new(3);
            leases.inherit(WorkerId(0), TIMEOUT);

            let expiry = (0..100).find(|&second| {
                let now = Duration::from_secs(second);
                for worker in 0..=second.min(last_return) {
                    leases.renew(WorkerId(1 + worker), TIMEOUT, true, now);
                }
                !leases.check(now, |_| false).expired.is_empty()
            });
            assert_eq!(expiry, Some(expected), "{last_return}");
        }
    }

    #[test]
    fn a_queued_heartbeat_renews_the_lease() {
        let mut leases = Leases::new(1);
        leases.renew(WorkerId(1), TIMEOUT, true, Duration::ZERO);
        assert_eq!(leases.check(9 * TIMEOUT, |_| true), LeaseChanges::default());
        assert_eq!(leases.check(11 * TIMEOUT, |_| false).expired, [(WorkerId(1), TIMEOUT)]);
    }
}
