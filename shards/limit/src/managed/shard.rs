//! The entrance to managed limits: decides requests from leases, grants and cached rejections, and
//! queues the other operations for the shard's [`super::Coordinator`].

use base::time::Nanos;

use super::batch::Batch;
use super::grants::Grants;
use super::leases::LeaseCache;
use super::protocol::{Operation, Outcome};
use crate::{Algorithm, Limiter, Tokens, Verdict};

/// Identifies who waits for the outcome of a rate limit operation. The submitter chooses the IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Waiter {
    /// No caller waits for the outcome: the operation is a lease prefetch or a release.
    Nobody,
    /// The proxied request with this ID waits for the outcome.
    Http(u64),
    /// The CL.THROTTLE command with this ID waits for the outcome.
    Resp(u64),
    /// The admin API call with this ID waits for the outcome.
    Api(u64),
}

/// A submitted rate limit operation, and who waits for its outcome.
#[derive(Clone, Copy, Debug)]
pub struct Caller {
    /// The request, command or API call that waits for the operation's outcome.
    pub waiter: Waiter,
    /// The operation to apply.
    pub operation: Operation,
}

#[derive(Debug, Default)]
pub(crate) struct ManagedLimits {
    leases: LeaseCache,
    grants: Grants,
    unsent: Batch<Caller>,
    /// The name of the latest bucket for which a dry run would have rejected a request, for the
    /// log.
    dry_run_sample: Option<Vec<u8>>,
    next_dry_run_sample: Nanos,
}

impl Limiter {
    /// Whether the named bucket belongs to a limit that is more than a plain token bucket.
    #[inline]
    pub fn is_managed(&self, name: &[u8]) -> bool {
        self.policies.managed(name).is_some()
    }

    /// Decides a request from the shard's cached tokens or rejections, without asking the bucket's
    /// home. `None` means that [`Self::submit`] is needed.
    pub fn decide_locally(&mut self, name: &[u8], cost: u32, now: Nanos) -> Option<Outcome> {
        let rule = self.policies.managed(name)?;
        let Some(quota) = rule.quota_of(name) else { return Some(Outcome::unlimited(rule.quota)) };
        let is_dry_run = rule.is_dry_run;
        if quota.rate == 0 {
            let blocked = Outcome {
                verdict: Verdict::ExceedsBurst,
                is_enforced: true,
                ..Outcome::unlimited(quota)
            };
            return Some(self.conclude(name, cost.max(1), blocked, is_dry_run, now));
        }
        if rule.has_grants() {
            let taken = self.managed.grants.take((rule, quota), name, cost, now);
            if let Some(operation) = taken.operation {
                self.stats.limit_service_requests.add(1);
                self.managed.unsent.push(name, Caller { waiter: Waiter::Nobody, operation });
            }
            if let Some(outcome) = taken.outcome {
                return Some(self.conclude(name, cost, outcome, is_dry_run, now));
            }
        }
        let decision = self.managed.leases.decide((rule, quota), name, cost, now);
        if decision.prefetch > 0 {
            let operation = Operation::Take { cost: 0, lease: decision.prefetch };
            self.enqueue(name, Caller { waiter: Waiter::Nobody, operation });
        }
        Some(self.conclude(name, cost, decision.outcome?, is_dry_run, now))
    }

    /// Queues an operation for the bucket's home. Its outcome is passed to [`Self::complete`].
    pub fn submit(&mut self, name: &[u8], mut operation: Operation, waiter: Waiter) {
        if let (Operation::Take { cost: cost @ 1.., lease }, Some(rule)) =
            (&mut operation, self.policies.managed(name))
        {
            *lease = match rule.has_grants() {
                true => self.managed.grants.begin(rule, name, *cost),
                false => self.managed.leases.begin_lease(rule, name),
            };
        }
        self.enqueue(name, Caller { waiter, operation });
    }

    fn enqueue(&mut self, name: &[u8], caller: Caller) {
        self.stats.limit_service_requests.add(1);
        self.managed.unsent.push(name, caller);
    }

    /// The queued operations, if there are any.
    #[inline]
    pub fn take_unsent(&mut self) -> Option<Batch<Caller>> {
        (!self.managed.unsent.is_empty()).then(|| std::mem::take(&mut self.managed.unsent))
    }

    /// Keeps the memory of a batch from [`Self::take_unsent`] for later operations.
    pub fn recycle(&mut self, mut batch: Batch<Caller>) {
        if self.managed.unsent.is_empty() {
            batch.clear();
            self.managed.unsent = batch;
        }
    }

    /// Records the outcome of a submitted operation, and returns the outcome to
    /// report to its waiter.
    pub fn complete(
        &mut self,
        name: &[u8],
        caller: Caller,
        mut outcome: Outcome,
        now: Nanos,
    ) -> Outcome {
        let Operation::Take { cost, mut lease } = caller.operation else {
            self.managed.leases.forget(name);
            return outcome;
        };
        let rule = self.policies.managed(name);
        let is_dry_run = rule.is_some_and(|rule| rule.is_dry_run);
        let period = rule.map_or(Nanos(0), |rule| rule.period);
        if lease > 0
            && let Some(held) = self.managed.grants.complete(name, period, &outcome, now)
        {
            let remaining = outcome.remaining.saturating_add(held);
            (outcome, lease) =
                (Outcome { remaining, leased: 0, is_exhausted: false, ..outcome }, 0);
        }
        self.managed.leases.complete(rule, name, (cost, lease), outcome, now);
        let needs_token =
            cost == 0 && outcome.is_enforced && rule.is_some_and(|it| it.has_late_charge);
        match caller.waiter {
            Waiter::Nobody => outcome,
            _ if needs_token => {
                let verdict = match outcome.remaining {
                    0 => Verdict::Refuse { retry_after: outcome.more_after },
                    _ => outcome.verdict,
                };
                self.conclude(name, 1, Outcome { verdict, ..outcome }, is_dry_run, now)
            }
            _ => self.conclude(name, cost, outcome, is_dry_run, now),
        }
    }

    /// When [`Self::tick`] has to be called next, even if the shard is idle.
    #[inline]
    pub fn next_tick(&self) -> Option<Nanos> {
        self.managed.grants.next_sweep
    }

    /// Returns some quota tokens that the shard has taken in advance and no longer needs.
    #[cold]
    pub(crate) fn sweep_grants(&mut self, now: Nanos) {
        self.return_grants(|grants, submit| grants.sweep(now, submit));
    }

    /// Returns all quota tokens that the shard has taken in advance, because it is about to stop.
    pub fn drain(&mut self) {
        self.return_grants(|grants, submit| grants.close(submit));
    }

    /// Queues the return of quota tokens that the shard took in advance and has not used. `select`
    /// picks the buckets, and calls its callback with the release operation of each.
    fn return_grants(
        &mut self,
        select: impl FnOnce(&mut Grants, &mut dyn FnMut(&[u8], Operation)),
    ) {
        let ManagedLimits { grants, unsent, .. } = &mut self.managed;
        select(grants, &mut |name, operation| {
            // A limit whose algorithm has changed never counted these tokens.
            let rule = self.policies.managed(name);
            if rule.is_some_and(|rule| rule.algorithm == Algorithm::FixedWindow) {
                self.stats.limit_service_requests.add(1);
                unsent.push(name, Caller { waiter: Waiter::Nobody, operation });
            }
        });
    }

    /// Counts a rate limit decision in the statistics, and returns the final outcome. A dry run
    /// turns a rejection into an admission.
    fn conclude(
        &mut self,
        name: &[u8],
        cost: u32,
        outcome: Outcome,
        is_dry_run: bool,
        now: Nanos,
    ) -> Outcome {
        let is_rejected = outcome.verdict != Verdict::Admit;
        if is_rejected && self.rejections.sample() {
            self.rejections.record(name, now);
        }
        if !(is_dry_run && is_rejected) {
            self.count(outcome.verdict, Tokens(cost));
            return Outcome { is_enforced: outcome.is_enforced && !is_dry_run, ..outcome };
        }
        self.stats.limit_would_refuse.add(1);
        if now >= self.managed.next_dry_run_sample {
            self.managed.next_dry_run_sample = now.after(Nanos::SECOND);
            self.managed.dry_run_sample = Some(name.to_vec());
        }
        Outcome {
            verdict: Verdict::Admit,
            is_enforced: false,
            is_dry_run_rejection: true,
            ticket: 0,
            ..outcome
        }
    }

    /// Takes the name of a bucket that a dry run would have rejected, for the log. Yields at most
    /// one per second.
    #[inline]
    pub fn take_dry_run_sample(&mut self) -> Option<Vec<u8>> {
        self.managed.dry_run_sample.take()
    }
}
