//! Admits the requests of shared limits: at once if they fit beside the reserve, and otherwise after
//! the other clusters have confirmed enough tokens.

use base::time::{Nanos, Now};

use super::{Coordinator, REPORT_INTERVAL};
use crate::managed::mail::Peer;
use crate::managed::protocol::{Message, Operation, Outcome};
use crate::{Algorithm, Quota, Verdict};

/// How long a request waits for confirmations.
const MAX_WAIT: Nanos = Nanos::SECOND;
/// A typical time in which another region confirms a token.
const CONFIRMATION_TIME: Nanos = Nanos(200 * Nanos::MILLISECOND.0);
/// Maximum number of requests that wait at one shard. Further ones are rejected.
const MAX_WAITING: usize = 1_024;

/// Who gets the outcome of an operation on a bucket of this shard.
#[derive(Clone, Copy, Debug)]
pub(super) enum Requester<T> {
    /// A submitter on this shard.
    Local(T),
    /// The sender of the request with this ID.
    Peer(Peer, u64),
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Waiting<T> {
    requester: Requester<T>,
    operation: Operation,
    tokens: u32,
    deadline: Nanos,
}

enum Admission {
    Execute(Operation),
    /// Wait for this many tokens.
    Wait(u32),
    Reject(Outcome),
}

impl<T: Copy> Coordinator<T> {
    /// Decides an operation on a bucket of this shard, and responds, at once or after a wait.
    pub(super) fn serve(&mut self, to: Requester<T>, name: &[u8], operation: Operation, now: Now) {
        if self.shared.is_empty() {
            return self.execute_for(to, name, operation, now);
        }
        self.serve_until(to, name, operation, now.mono.after(MAX_WAIT), now);
    }

    fn serve_until(
        &mut self,
        requester: Requester<T>,
        name: &[u8],
        operation: Operation,
        deadline: Nanos,
        now: Now,
    ) {
        let may_wait =
            now.mono < deadline && self.waiting.len() < MAX_WAITING && !self.transitions.is_paused;
        match self.admit(name, operation, may_wait, now) {
            Admission::Execute(operation) => self.execute_for(requester, name, operation, now),
            Admission::Reject(outcome) => self.respond(requester, name, Some(outcome)),
            Admission::Wait(tokens) => {
                self.store.count_waiting(name, tokens.into());
                self.waiting.push(name, Waiting { requester, operation, tokens, deadline });
            }
        }
    }

    fn admit(&mut self, name: &[u8], operation: Operation, may_wait: bool, now: Now) -> Admission {
        let rule = self.policies.managed(name);
        let (Operation::Take { cost, lease }, Some((rule, partners))) =
            (operation, rule.and_then(|rule| Some((rule, self.shared.of(rule)?))))
        else {
            return Admission::Execute(operation);
        };
        let level = self.store.apply(rule, name, Operation::Take { cost: 0, lease: 0 }, now);
        let needed = if rule.has_overdraft { cost.min(1) } else { cost };
        if needed > level.remaining {
            return Admission::Execute(operation);
        }
        let is_new = self.store.find(name).is_some_and(|place| !self.store.has_share(place));
        let withheld = self.store.withheld((rule, &partners.counted), name, now);
        if is_new {
            self.store.queue_share(name);
        }
        // A sliding window never ends, so under overload its reserve would be missing all the time.
        // Tokens that are about to slide out stand in for it. The current window's own count still
        // has its whole reserve, so the bound of each window holds.
        let is_credited = partners.may_wait && rule.algorithm == Algorithm::SlidingWindow;
        let credit =
            is_credited.then(|| self.store.freed_within(rule, name, CONFIRMATION_TIME, now));
        let reserve = withheld.reserve.saturating_sub(credit.flatten().unwrap_or(0));
        let free = u64::from(level.remaining).saturating_sub(reserve);
        if let Some(spare) = free.checked_sub(needed.into()) {
            // Leased tokens count as spent, so they need a reserve, too.
            let spare = spare / (partners.counted.len() as u64 + 1);
            return Admission::Execute(Operation::Take { cost, lease: lease.min(spare as u32) });
        }
        if may_wait
            && partners.may_wait
            && withheld.waiting + u64::from(needed) <= level.remaining.into()
        {
            return Admission::Wait(needed);
        }
        let retry_after = level.more_after.clamp(REPORT_INTERVAL, MAX_WAIT);
        Admission::Reject(Outcome {
            verdict: Verdict::Refuse { retry_after },
            remaining: 0,
            ..level
        })
    }

    /// Tries the waiting requests again, in the order of their arrival.
    pub(super) fn retry_waiting(&mut self, now: Now) {
        if self.waiting.is_empty() {
            return;
        }
        let waiting = std::mem::take(&mut self.waiting);
        waiting.iter().for_each(|(name, it)| self.store.count_waiting(name, -i64::from(it.tokens)));
        for (name, Waiting { requester, operation, deadline, .. }) in waiting.iter() {
            self.serve_until(requester, name, operation, deadline, now);
        }
    }

    fn execute_for(&mut self, to: Requester<T>, name: &[u8], operation: Operation, now: Now) {
        let outcome = match to {
            Requester::Local(_) | Requester::Peer(Peer::Shard(_), _) => {
                Some(self.decide(name, operation, now))
            }
            Requester::Peer(peer, _) => self.execute(name, operation, peer.member(), now),
        };
        self.respond(to, name, outcome);
    }

    fn respond(&mut self, to: Requester<T>, name: &[u8], outcome: Option<Outcome>) {
        match to {
            Requester::Local(tag) => {
                let outcome = outcome.unwrap_or(Outcome::unlimited(Quota::default()));
                self.output.done.push(name, (tag, outcome));
            }
            Requester::Peer(peer, id) => self.send(peer, Message::Response(id, outcome)),
        }
    }
}
