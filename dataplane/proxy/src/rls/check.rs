//! Checks the descriptors of an `--rls` call in order, against the same buckets that routes use.

use base::ids::ShardId;
use base::time::Nanos;
use driver::telemetry::ProxyStats;
use limit::managed::{Operation, Outcome, Waiter};
use limit::{BucketName, Limiter, RemoteCheck, Tokens};
use routing::config::LimitView;

use super::matching::Matched;
use super::memory::Share;
use super::messages::{
    Descriptor, DescriptorStatus, Duration, Header, OK, OVER_LIMIT, RateLimit, RateLimitRequest,
    RateLimitResponse,
};
use crate::error::ProxyError;
use crate::exchange::{Exchange, ExchangeId, Wait};
use crate::policy::limit_headers::LimitStatus;
use crate::policy::limits::{Buckets, LimitReply, PendingLimitChecks};
use crate::state::Observers;
use crate::{ActiveConfig, LimitResult};

const LOG_TARGET: &str = "dataplane::proxy::rls";

/// A `ShouldRateLimit` call, with the statuses of the descriptors that have been checked.
#[derive(Debug)]
pub(crate) struct RlsCall {
    pub(super) request: RateLimitRequest,
    response: RateLimitResponse,
    /// Set for a large call.
    pub(super) memory: Option<Share>,
}

/// The limits of a shard, as one `--rls` call uses them.
pub(super) struct DescriptorCheck<'a> {
    pub(super) exchange: &'a mut Exchange,
    pub(super) served: &'a ActiveConfig,
    pub(super) limit_checks: &'a mut PendingLimitChecks,
    pub(super) observers: &'a mut Observers,
    pub(super) stats: &'a ProxyStats,
    pub(super) shard: ShardId,
    pub(super) now: Nanos,
}

enum Check {
    Decided(LimitReply),
    /// The descriptor's decision will arrive later, from another shard or from the node's rate
    /// limit thread.
    Pending,
    /// The descriptor names no limit, or its values do not match that limit's key.
    Unknown,
}

impl RlsCall {
    /// A call whose request has yet to be decoded.
    pub(super) fn new() -> Box<Self> {
        let response = RateLimitResponse { overall_code: OK, ..RateLimitResponse::default() };
        Box::new(Self { request: RateLimitRequest::default(), response, memory: None })
    }

    /// Rejects a call that is too large, whose descriptors stay unknown.
    pub(super) fn reject(&mut self) {
        self.response.overall_code = OVER_LIMIT;
    }

    /// Whether the call has been rejected as a whole.
    pub(super) fn is_rejected(&self) -> bool {
        self.response.overall_code == OVER_LIMIT && self.response.statuses.is_empty()
    }

    fn next_descriptor(&self) -> Option<&Descriptor> {
        self.request.descriptors.get(self.response.statuses.len())
    }

    /// Number of tokens to take for `descriptor`. It is 0 once an earlier rate limit has rejected
    /// the call, just as a route stops at the first rejection.
    fn hits(&self, descriptor: &Descriptor) -> u64 {
        if self.response.overall_code == OVER_LIMIT { 0 } else { self.requested_hits(descriptor) }
    }

    fn requested_hits(&self, descriptor: &Descriptor) -> u64 {
        if descriptor.is_negative_hits {
            return 0;
        }
        descriptor.hits_addend.unwrap_or(self.request.hits_addend.max(1).into())
    }

    fn add_status(&mut self, status: DescriptorStatus, retry_after: Option<u64>) {
        let response = &mut self.response;
        if status.code == OVER_LIMIT && response.overall_code == OK {
            response.overall_code = OVER_LIMIT;
            let header =
                |seconds: u64| Header { key: "retry-after".into(), value: seconds.to_string() };
            response.response_headers_to_add.extend(retry_after.map(header));
        }
        response.statuses.push(status);
    }
}

impl DescriptorCheck<'_> {
    /// Checks the remaining descriptors and returns the response, unless the call has to wait.
    /// `reply` is the limit decision that the call last waited for.
    pub(super) fn run(
        &mut self,
        mut buckets: Buckets<'_>,
        id: ExchangeId,
        mut call: Box<RlsCall>,
        mut reply: Option<Result<LimitReply, ProxyError>>,
    ) -> Option<RateLimitResponse> {
        if call.is_rejected() {
            self.report_large_call();
        }

        while let Some(descriptor) = call.next_descriptor() {
            let domain = &call.request.domain;
            let matched = self.served.match_descriptor(domain, &descriptor.entries);
            let matched = matched.as_ref();
            let check = match reply.take() {
                Some(reply) => reply.map(Check::Decided),
                None => self.take_tokens(&mut buckets, id, matched, call.hits(descriptor)),
            };
            let (status, retry_after) = match (check, matched) {
                (Ok(Check::Decided(reply)), Some(matched)) => {
                    let is_probe = call.hits(descriptor) == 0 && !descriptor.is_negative_hits;
                    let decided = self.descriptor_status(matched, reply, is_probe);
                    let result =
                        LimitResult::new(decided.0.code == OK, reply.is_dry_run_rejection());
                    if !is_probe && !reply.is_counted() {
                        self.served.count_limit(matched.limit, self.shard, result);
                    }
                    decided
                }
                // The limit of a decision may have just been removed.
                (Ok(Check::Unknown | Check::Decided(_)), _) => {
                    self.unknown_descriptor(domain, descriptor)
                }
                (Ok(Check::Pending), _) => {
                    let routing = &mut self.exchange.routing;
                    (routing.wait, routing.rls_call) = (Some(Wait::LimitCheck), Some(call));
                    return None;
                }
                (Err(error), _) => self.undecided_descriptor(error),
            };
            if let Some(matched) = matched
                && (status.code == OVER_LIMIT || call.response.overall_code == OVER_LIMIT)
            {
                self.charge_overdraft(buckets.limiter, matched, call.requested_hits(descriptor));
            }
            call.add_status(status, retry_after);
        }
        // Envoy does not report the end of its request, so concurrency slots have to expire.
        if call.response.overall_code == OK {
            self.exchange.holdings.limits.forfeit();
        }
        Some(call.response)
    }

    /// Charges the hits of a rejected descriptor anyway, if there are several and the rate limit
    /// may go into debt. Envoy sends several hits to account for the cost of a response that it has
    /// already delivered.
    fn charge_overdraft(&self, limiter: &mut Limiter, matched: &Matched<'_>, hits: u64) {
        let served = self.served;
        let limit = served.config.limit(matched.limit);
        if hits > 1
            && served.policies.managed(limit.name_bytes()).is_some_and(|rule| rule.has_overdraft)
            && let Some(name) = bucket_of(served, limit, matched)
        {
            limiter.submit(&name, Operation::Charge(cost_of(limit, hits)), Waiter::Nobody);
        }
    }

    fn take_tokens(
        &mut self,
        buckets: &mut Buckets<'_>,
        id: ExchangeId,
        matched: Option<&Matched<'_>>,
        hits: u64,
    ) -> Result<Check, ProxyError> {
        let (served, now) = (self.served, self.now);
        let Some(matched) = matched else { return Ok(Check::Unknown) };
        let limit = served.config.limit(matched.limit);
        let Some(name) = bucket_of(served, limit, matched) else { return Ok(Check::Unknown) };
        let cost = cost_of(limit, hits);
        let take = Operation::Take { cost, lease: 0 };
        let outcome = if buckets.limiter.is_managed(&name) {
            let outcome = buckets.limiter.decide_locally(&name, cost, now);
            if outcome.is_none() {
                self.limit_checks.releases.submit(buckets.limiter);
                buckets.limiter.submit(&name, take, id.as_waiter());
            }
            outcome
        } else {
            let at = buckets.limiter.hasher().hash(&name);
            let home = buckets.partition.home(at.slot);
            if home != buckets.me {
                let rate = BucketName::new(&name, at).and_then(|it| buckets.limiter.rate_of(it));
                let rate = rate.ok_or(ProxyError::NoBucket)?;
                let check = RemoteCheck { id: id.as_check(), at, rate, cost: Tokens(cost) };
                self.limit_checks.push(home, &name, check);
                return Ok(Check::Pending);
            }
            Some(buckets.limiter.apply(&name, at, take, now).ok_or(ProxyError::NoBucket)?)
        };
        Ok(outcome.map_or(Check::Pending, |outcome| Check::Decided(LimitReply::Managed(outcome))))
    }

    /// The status of a descriptor, and the seconds after which a rejected request may succeed. A
    /// check with zero hits takes no tokens, but is still rejected if none is left.
    fn descriptor_status(
        &mut self,
        matched: &Matched<'_>,
        reply: LimitReply,
        is_probe: bool,
    ) -> (DescriptorStatus, Option<u64>) {
        let limit = self.served.config.limit(matched.limit);
        let (mut status, rate) = match reply {
            LimitReply::Shard(status) => (status, limit.tokens()),
            LimitReply::Managed(outcome) if outcome.is_enforced => match status_of(&outcome) {
                Ok(status) => (status, outcome.quota.rate.into()),
                Err(error) => return self.undecided_descriptor(error),
            },
            LimitReply::Managed(_) => {
                self.stats.rls_ok.add(1);
                return unlimited();
            }
        };
        if is_probe && status.remaining == 0 {
            (status.limited, status.retry_after) = (true, Some(status.more_after.max(1)));
        }
        (if status.limited { &self.stats.rls_over_limit } else { &self.stats.rls_ok }).add(1);
        let seconds = status.retry_after.unwrap_or(status.more_after);
        let descriptor_status = DescriptorStatus {
            code: if status.limited { OVER_LIMIT } else { OK },
            current_limit: Some(RateLimit::new(limit.name(), rate, limit.period())),
            limit_remaining: status.remaining.try_into().unwrap_or(u32::MAX),
            duration_until_reset: Some(Duration { seconds }),
        };
        (descriptor_status, status.retry_after)
    }

    /// Rejects a descriptor whose bucket could not be checked. An error status would make Envoy
    /// admit the request by default, regardless of the call's other limits.
    #[cold]
    fn undecided_descriptor(&self, error: ProxyError) -> (DescriptorStatus, Option<u64>) {
        self.observers.errors.add(error);
        self.stats.rls_over_limit.add(1);
        (DescriptorStatus { code: OVER_LIMIT, ..DescriptorStatus::default() }, None)
    }

    #[cold]
    fn report_large_call(&mut self) {
        self.observers.errors.add(ProxyError::BodyTooLarge);
        self.stats.rls_over_limit.add(1);

        if self.observers.may_warn(self.now) {
            tracing::warn!(
                target: LOG_TARGET,
                "--rls rejects a call that has over 4 MiB or 64 descriptors, or finds no memory"
            );
        }
    }

    #[cold]
    fn unknown_descriptor(
        &mut self,
        domain: &[u8],
        descriptor: &Descriptor,
    ) -> (DescriptorStatus, Option<u64>) {
        self.stats.rls_unknown.add(1);
        // In a domain with limits, a descriptor without one is how Envoy's users exempt a client.
        if !self.served.descriptors.has_domain(domain) && self.observers.may_warn(self.now) {
            // The values are not logged, since they can be API keys.
            let values = descriptor.entries.len();
            tracing::warn!(
                target: LOG_TARGET, values,
                "--rls admits a descriptor that matches no limit; give a limit the field descriptor, \
                 or send a limit's name as the first value and its key as the others"
            );
        }
        unlimited()
    }
}

fn bucket_of(
    served: &ActiveConfig,
    limit: LimitView<'_>,
    matched: &Matched<'_>,
) -> Option<Vec<u8>> {
    let key = matched.key.iter().map(|value| String::from_utf8_lossy(value).into());
    served.bucket_name(limit.name(), &key.collect::<Vec<_>>())
}

fn cost_of(limit: LimitView<'_>, hits: u64) -> u32 {
    u32::try_from(hits.saturating_mul(limit.cost().max(1).into())).unwrap_or(u32::MAX)
}

fn status_of(outcome: &Outcome) -> Result<LimitStatus, ProxyError> {
    LimitStatus::new(outcome.verdict, Tokens(outcome.remaining), outcome.more_after)
}

fn unlimited() -> (DescriptorStatus, Option<u64>) {
    (DescriptorStatus { code: OK, ..DescriptorStatus::default() }, None)
}
