//! Decides the rate limit checks that the proxies of other shards send.
//!
//! INFO, the metrics and `corelane tap` report each check as a call of CL.THROTTLE.

#![forbid(unsafe_code)]

use limit::{BucketName, CheckReply, LimitResult, RemoteCheck, Verdict};
use store::stats::is_timed;

use super::tapping::FinishedCall;
use super::throttle::FULL;
use super::{CommandSpec, Shard, builtin};
use crate::time::{Nanos, Now};

/// Decides and counts the limit checks of other shards.
#[derive(Clone, Copy, Debug)]
pub struct LimitChecker {
    /// The command under which checks are counted.
    spec: &'static CommandSpec,
}

impl Default for LimitChecker {
    fn default() -> Self {
        Self { spec: builtin(b"cl.throttle").expect("a command of the table") }
    }
}

impl LimitChecker {
    /// Decides a check of the bucket `name`, whose slot must not be locked by anyone else. `clock`
    /// is read only for the checks whose duration is sampled.
    #[inline]
    pub fn decide(
        self,
        shard: &mut Shard,
        name: &[u8],
        check: &RemoteCheck,
        now: Now,
        clock: impl Fn() -> Nanos,
    ) -> CheckReply {
        let Some(bucket) = BucketName::new(name, check.at) else {
            return CheckReply { id: check.id, decision: None };
        };

        shard.stats.commands.add(1);
        let calls = shard.stats.calls.of(self.spec);
        calls.add(1);
        let began = (is_timed(calls.get()) || shard.taps.is_active()).then(&clock);

        let decision = shard.limiter.decide(bucket, check, now.mono);
        let result = LimitResult::of(decision.verdict, false);
        shard.limiter.count_throttle(name, check.cost.0, shard.id, result);

        let error = (decision.verdict == Verdict::TableFull).then_some(FULL.as_bytes());
        if let Some(error) = error {
            shard.stats.count_error(error);
            shard.stats.failed_calls.of(self.spec).add(1);
        }
        if let Some(began) = began {
            let call = FinishedCall {
                spec: self.spec,
                key: Some(name),
                client: None,
                queued: began.since(now.mono),
                took: clock().since(began),
                error,
            };
            record_timed(shard, &call, now);
        }
        CheckReply { id: check.id, decision: Some(decision) }
    }
}

fn record_timed(shard: &mut Shard, call: &FinishedCall<'_>, now: Now) {
    shard.stats.record_call(call.spec, call.took, shard.settings.latency_tracking);
    if shard.taps.is_active() {
        shard.tap_call(call, now);
    }
}
