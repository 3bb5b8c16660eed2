//! Decides the rate limit checks that the proxies of other shards send.
//!
//! INFO, SLOWLOG, the metrics and `corelane tap` report each check as a call of CL.THROTTLE.

#![forbid(unsafe_code)]

use limit::{BucketName, CheckReply, LimitResult, RemoteCheck, Verdict};
use store::stats::is_timed;

use super::tapping::FinishedCall;
use super::throttle::FULL;
use super::{Args, CommandSpec, Shard, Span, builtin};
use crate::slow_log::{CommandLog, SlowCommand, TruncatedArgs};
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
        let is_sampled = is_timed(calls.get());
        let began = (is_sampled || shard.times_next_call() || shard.taps.is_active()).then(&clock);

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
            if shard.is_slow(call.took) {
                let entry = self.slow_entry(shard, name, check, call.took, now);
                shard.note_slow(self.spec, entry);
            }
        }
        CheckReply { id: check.id, decision: Some(decision) }
    }

    /// The SLOWLOG entry of a check: the call of CL.THROTTLE that has the same effect. The rate is 0
    /// if this shard does not know the limit yet.
    #[cold]
    fn slow_entry(
        self,
        shard: &Shard,
        name: &[u8],
        check: &RemoteCheck,
        took: Nanos,
        now: Now,
    ) -> SlowCommand {
        let limit = name.split(|byte| *byte == b':').next().unwrap_or(name);
        let rule = shard.limiter.policies().rule(limit);
        let numbers: [u64; 4] = [
            (check.rate.burst().0 - 1).into(),
            rule.map_or(0, |rule| rule.quota.rate.into()),
            rule.map_or(0, |rule| rule.period.0.div_ceil(Nanos::SECOND.0)),
            check.cost.0.into(),
        ];

        let mut bytes = name.to_vec();
        // An empty command name stands for that of the specification.
        let mut spans = vec![Span { start: 0, len: 0 }, Span { start: 0, len: name.len() as u32 }];
        for number in numbers {
            let text = number.to_string();
            spans.push(Span { start: bytes.len() as u32, len: text.len() as u32 });
            bytes.extend_from_slice(text.as_bytes());
        }

        SlowCommand {
            log: CommandLog::Slow,
            bytes: 0,
            at: now.unix_seconds(),
            took,
            args: TruncatedArgs::of(self.spec, &Args::new(&bytes, &spans, &[])),
            peer: None,
            name: Box::default(),
            client_at: None,
        }
    }
}

fn record_timed(shard: &mut Shard, call: &FinishedCall<'_>, now: Now) {
    shard.stats.record_call(call.spec, call.took, shard.settings.latency_tracking);
    if shard.taps.is_active() {
        shard.tap_call(call, now);
    }
}
