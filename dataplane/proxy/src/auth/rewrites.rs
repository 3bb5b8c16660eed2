//! Lets forward authentication judge a rewritten path or query, since its service may decide by them.
//!
//! Each service that has seen the client's path is asked once more. Only the status of that
//! response counts: the caller stays the one of the first response.

use super::phase::AuthInterrupt;
use super::{Authentication, Outcome, Rejection, RuleAuth};
use crate::views::RequestTarget;

/// The progress of a rewritten path through the request's forward authentication services.
#[derive(Debug, Default)]
pub(super) struct RewriteCheck {
    /// The policies whose service has seen the client's path.
    asked: PolicySet,
    /// The policies whose service has accepted the client's path.
    accepted: PolicySet,
    /// The rewritten path and query.
    target: Vec<u8>,
    /// The number of policies that have allowed `target`.
    passed: usize,
}

/// A set of policies by their position in the rule. Positions above 63 share bits, which only makes
/// the check stricter.
#[derive(Clone, Copy, Debug, Default)]
struct PolicySet(u64);

impl PolicySet {
    fn insert(&mut self, position: usize) {
        self.0 |= 1 << (position % 64);
    }

    fn has(self, position: usize) -> bool {
        self.0 & 1 << (position % 64) != 0
    }
}

impl RewriteCheck {
    /// Resets this state for another request, keeping its buffer.
    pub(super) fn recycled(mut self) -> Self {
        self.target.clear();
        Self { target: self.target, ..Self::default() }
    }

    /// Makes the services judge the next rewritten path, even if they have seen it.
    pub(super) fn forget_target(&mut self) {
        self.target.clear();
    }

    /// Records how the service of the policy at `position` has judged the client's path.
    pub(super) fn record(&mut self, position: usize, outcome: Outcome) {
        self.asked.insert(position);
        if outcome == Outcome::Accepted {
            self.accepted.insert(position);
        }
    }
}

impl Authentication {
    /// Takes a rewritten path through the services that have yet to allow it. An error names the
    /// position of the policy at which the request stops.
    pub(super) fn check_rewrite(
        &mut self,
        rule: &RuleAuth,
        target: RequestTarget<'_>,
    ) -> Result<(), (usize, AuthInterrupt)> {
        let check = &mut self.rewrite;
        if RequestTarget::parse(&check.target) != target {
            check.target.clear();
            target.write(&mut check.target);
            (check.passed, self.progress.outcome) = (0, None);
        }
        for (position, policy) in rule.policies.iter().enumerate().skip(check.passed) {
            let forward = policy.config.forward.as_ref();
            if check.asked.has(position) && forward.is_some_and(|it| !it.is_client_path_only) {
                let stays_anonymous = policy.config.is_optional
                    && !check.accepted.has(position)
                    && self.response.asks_for_login();
                match self.progress.outcome.take() {
                    None => return Err((position, AuthInterrupt::NeedsSubrequest)),
                    Some(Outcome::Rejected(Rejection::Forward)) if stays_anonymous => {}
                    Some(Outcome::Rejected(rejection)) => {
                        return Err((position, AuthInterrupt::Reject(Some(rejection))));
                    }
                    Some(Outcome::Accepted | Outcome::Absent) => {}
                }
            }
            check.passed += 1;
        }
        Ok(())
    }
}
