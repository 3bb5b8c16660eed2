//! Times commands, and feeds SLOWLOG, COMMANDLOG and LATENCY.
//!
//! Every call of a potentially slow command is timed. Other commands are sampled.

#![forbid(unsafe_code)]

use store::culprit::{self, Culprit};
use store::latency::Spike;
use store::stats::ShardStats;

use super::tapping::{FinishedCall, first_key};
use super::{Args, COMMANDS, CommandError, CommandSpec, Context, Flags, Flow, Shard};
use crate::effects::Slow;
use crate::ids::ShardId;
use crate::reply::{Mark, Reply};
use crate::session::Session;
use crate::settings::{LogLimit, Settings};
use crate::slow_log::{CommandLog, SlowCommand, TruncatedArgs};
use crate::time::{Nanos, Now};

/// Number of calls that are all timed after CONFIG RESETSTAT, so that a short test gets exact
/// statistics.
const TIMED_AFTER_RESET: u32 = 10_000;
/// With a SLOWLOG threshold below this many microseconds, any call may be slow, so all are timed.
const ANY_MAY_BE_SLOW: i64 = 1_000;

impl Shard {
    /// Whether the duration of the next command must be measured, even if sampling would skip it.
    #[inline]
    pub(super) fn times_next_call(&mut self) -> bool {
        if self.timed_calls == 0 {
            return false;
        }
        if self.timed_calls < u32::MAX {
            self.timed_calls -= 1;
        }
        true
    }

    /// Derives from the settings whether every command is timed or only a sample, and the size
    /// thresholds of COMMANDLOG.
    pub(super) fn choose_timed_calls(&mut self) {
        let any = (0..ANY_MAY_BE_SLOW).contains(&self.settings.slowlog_slower_than);
        self.timed_calls = if any { u32::MAX } else { 0 };
        let Settings { large_request, large_reply, .. } = self.settings;
        self.large = [large_request, large_reply].map(|limit| match limit {
            LogLimit { max_len: 0, .. } => usize::MAX,
            LogLimit { larger_than, .. } => usize::try_from(larger_than).unwrap_or(usize::MAX),
        });
        self.long_reply_bytes = self.large[1].min(super::MIN_ASKING_REPLY_BYTES);
    }

    /// The minimum size of a request that is logged in the COMMANDLOG.
    #[inline]
    pub fn large_request(&self) -> usize {
        self.large[0]
    }

    /// Clears the latency histograms.
    pub(super) fn reset_latencies(&mut self) {
        self.stats.reset_latencies();
        self.timed_calls = self.timed_calls.max(TIMED_AFTER_RESET);
    }

    /// Whether a duration reaches the threshold of SLOWLOG or the latency monitor.
    pub(super) fn is_slow(&self, took: Nanos) -> bool {
        let (log, latency) = (self.settings.slowlog_slower_than, self.settings.latency_threshold);
        let is_logged = u64::try_from(log).is_ok_and(|least| took.0 / 1_000 >= least);
        is_logged || latency > 0 && took.0 / Nanos::MILLISECOND.0 >= latency
    }

    /// Records a slow call in SLOWLOG and the latency monitor.
    pub(super) fn note_slow(&mut self, spec: &'static CommandSpec, slow: SlowCommand) {
        let (took, at) = (slow.took, slow.at);
        let least = u64::try_from(self.settings.slowlog_slower_than);
        if !spec.flags.has(Flags::SKIP_SLOWLOG) && least.is_ok_and(|us| took.0 / 1_000 >= us) {
            self.log_slow(Slow::Command(Box::new(slow)));
        }
        let (threshold, ms) = (self.settings.latency_threshold, took.0 / Nanos::MILLISECOND.0);
        if threshold > 0 && ms >= threshold {
            let event = if spec.flags.has(Flags::FAST) { "fast-command" } else { "command" };
            self.log_slow(Slow::Spike(Spike { event, at, ms }));
        }
    }

    /// Whether background work is timed for the latency monitor.
    #[inline]
    pub fn times_own_work(&self) -> bool {
        self.settings.latency_threshold > 0
    }

    /// Records the duration of an expiry cycle in the latency monitor.
    pub fn note_expiry(&mut self, took: Nanos, now: Now) {
        let ms = took.0 / Nanos::MILLISECOND.0;
        if self.times_own_work() && ms >= self.settings.latency_threshold {
            let at = now.unix_seconds();
            self.log_slow(Slow::Spike(Spike { event: "expire-cycle", at, ms }));
        }
    }

    /// The entries of SLOWLOG, the latest first. Only the first shard has any.
    pub fn slow_commands(&self) -> impl Iterator<Item = &SlowCommand> {
        self.command_logs[CommandLog::Slow as usize].latest().map(|(_, command)| command)
    }

    /// Adds an entry to SLOWLOG, COMMANDLOG, LATENCY or ACL LOG. Shard 0 keeps these logs, so other
    /// shards queue the entry for it. An entry about a client of another shard is sent to that
    /// client's shard first.
    pub fn log_slow(&mut self, slow: Slow) {
        match slow {
            Slow::Command(command) if self.id == ShardId(0) && command.client_at.is_none() => {
                let max = match command.log {
                    CommandLog::Slow => self.settings.slowlog_max_len,
                    CommandLog::LargeRequest => self.settings.large_request.max_len,
                    CommandLog::LargeReply => self.settings.large_reply.max_len,
                };
                let max = usize::try_from(max).unwrap_or(usize::MAX);
                self.command_logs[command.log as usize].add(*command, max);
            }
            Slow::Spike(spike) if self.id == ShardId(0) => self.spikes.add(spike),
            Slow::Denied(entry) if self.id == ShardId(0) => {
                let max_len = usize::try_from(self.settings.acl.log_max_len).unwrap_or(usize::MAX);
                self.acl_log.add(*entry, max_len);
            }
            slow => self.effects.slow.push(slow),
        }
    }

    /// Records the statistics and log entries of a finished command that blocked or ran in steps.
    /// `took` is its execution time, and `reply` is the reply buffer with the position at which
    /// this command's reply starts.
    pub fn end_call(
        &mut self,
        spec: &'static CommandSpec,
        took: Nanos,
        reply: (&Reply, Mark),
        now: Now,
        slow_entry: impl FnOnce() -> SlowCommand,
    ) {
        self.stats.record_call(spec, took, self.settings.latency_tracking);
        if self.taps.is_active() {
            let slow = SlowCommand { took, ..slow_entry() };
            self.tap_long_call(spec, &slow, reply.0.error_since(reply.1), now);
            self.note_end(spec, took, reply, || slow);
        } else {
            self.note_end(spec, took, reply, slow_entry);
        }
    }

    /// Records the latency and reply size of a one-step command over several shards, which have
    /// counted its execution time.
    pub(crate) fn end_operation(
        &mut self,
        session: &Session,
        (spec, args): (&'static CommandSpec, &Args<'_>),
        took: Nanos,
        reply: (&Reply, Mark),
        now: Now,
    ) {
        if self.settings.latency_tracking {
            self.stats.latencies.record(spec, took, 1);
        }
        self.note_end(spec, took, reply, || {
            SlowCommand::new(session, TruncatedArgs::of(spec, args), took, now.unix_seconds())
        });
    }

    fn note_end(
        &mut self,
        spec: &'static CommandSpec,
        took: Nanos,
        (reply, mark): (&Reply, Mark),
        slow_entry: impl FnOnce() -> SlowCommand,
    ) {
        let bytes = reply.len_since(mark);
        let (is_slow, is_large) = (self.is_slow(took), bytes >= self.large[1]);
        if is_slow || is_large {
            let slow = SlowCommand { took, ..slow_entry() };
            if is_large {
                self.note_large_reply(spec, slow.clone(), bytes);
            }
            if is_slow {
                self.note_slow(spec, slow);
            }
        }
    }

    fn note_large_reply(&mut self, spec: &CommandSpec, slow: SlowCommand, bytes: usize) {
        if !spec.flags.has(Flags::SKIP_SLOWLOG) {
            let large = slow.with_bytes(CommandLog::LargeReply, bytes);
            self.log_slow(Slow::Command(Box::new(large)));
        }
    }
}

/// The COMMANDLOG entry for a request, if it reaches the size threshold.
#[cold]
pub fn large_request(
    shard: &Shard,
    session: &Session,
    spec: &'static CommandSpec,
    args: &Args<'_>,
) -> Option<SlowCommand> {
    let (spec, len) = (super::resolve(spec, args), args.encoded_len());
    let logged = len >= shard.large_request()
        && session.authenticated
        && spec.takes(args.len())
        && !spec.flags.has(Flags::SKIP_SLOWLOG);
    logged.then(|| {
        let at = session.last_seen.unix_seconds();
        let slow = SlowCommand::new(session, TruncatedArgs::of(spec, args), Nanos(0), at);
        slow.with_bytes(CommandLog::LargeRequest, len)
    })
}

/// Logs a large reply in the COMMANDLOG.
#[cold]
pub(super) fn note_reply(c: &mut Context<'_>, bytes: usize) {
    let at = c.now.unix_seconds();
    let slow = SlowCommand::new(c.session, TruncatedArgs::of(c.spec, c.args), Nanos(0), at);
    c.shard.note_large_reply(c.spec, slow, bytes);
}

/// The potentially slow command that a shard is executing, as stall reports name it.
pub fn running_command(stats: &ShardStats) -> Option<Culprit> {
    culprit_of(COMMANDS.get(stats.running_command.get()?.0)?)
}

fn culprit_of(spec: &CommandSpec) -> Option<Culprit> {
    Some(Culprit::new(format_args!("command {}", spec.name)))
}

/// Calls the command's handler. Meanwhile [`running_command`] names it.
#[inline]
pub(super) fn call_named(c: &mut Context<'_>) -> Result<(), CommandError> {
    let outer = c.shard.stats.running_command.replace(Some(c.spec.into()));
    let done = super::working_memory::call_guarded(c);
    c.shard.stats.running_command.replace(outer);
    done
}

/// Calls the handler for a part of a multi-shard operation, and names a slow one in stall reports.
pub(super) fn call_part(c: &mut Context<'_>) -> Result<(), CommandError> {
    if !c.spec.flags.has(Flags::TIMED) {
        return super::working_memory::call_guarded(c);
    }

    let began = c.node.monotonic();
    let done = call_named(c);
    culprit::blame(c.node.monotonic().since(began), || culprit_of(c.spec));
    done
}

/// Records the duration of a timed call that started at `began`, and whose reply begins at
/// `mark`.
#[inline(never)]
pub(super) fn note_call(c: &mut Context<'_>, began: Nanos, mark: Mark) {
    let spent = c.node.monotonic().since(began);
    let (spec, shard) = (c.spec, &mut *c.shard);
    culprit::blame(spent, || culprit_of(spec));
    let slow_entry = |c: &Context<'_>| {
        SlowCommand::new(c.session, TruncatedArgs::of(c.spec, c.args), spent, c.now.unix_seconds())
    };
    match c.flow {
        Flow::Done | Flow::Close | Flow::Paused | Flow::Export(_) => {
            shard.stats.record_call(spec, spent, shard.settings.latency_tracking);
            if shard.taps.is_active() {
                let (client, error) = (c.session.peer, c.reply.error_since(mark));
                let (key, queued) = (first_key(spec, c.args), began.since(c.now.mono));
                shard.tap_call(
                    &FinishedCall { spec, key, client, queued, took: spent, error },
                    c.now,
                );
            }
            if shard.is_slow(spent) {
                let slow = slow_entry(c);
                c.shard.note_slow(spec, slow);
            }
        }
        Flow::Pending(_) => c.session.underway = Some(Box::new(slow_entry(c))),
        Flow::Blocked => {
            if let Some(blocked) = &mut shard.effects.blocked {
                blocked.spent = spent;
            }
        }
    }
}

/// Times a multi-shard operation, including its waits for locks.
#[derive(Debug)]
pub struct OperationTimer {
    spec: &'static CommandSpec,
    slow: SlowCommand,
    began: Nanos,
}

impl OperationTimer {
    /// Starts the timer. Returns `None` for commands excluded from the slow log, such as EXEC.
    pub fn start(
        session: &Session,
        spec: &'static CommandSpec,
        args: &Args<'_>,
        now: Now,
    ) -> Option<Self> {
        let spec = super::resolve(spec, args);
        if spec.flags.has(Flags::SKIP_SLOWLOG) {
            return None;
        }
        let slow = SlowCommand::new(session, TruncatedArgs::of(spec, args), Nanos(0), 0);
        Some(Self { spec, slow, began: now.mono })
    }

    /// Records a multi-shard operation's latency and reply size. Its execution time is not added
    /// here, because the participating shards have already counted it.
    pub fn stop(self, shard: &mut Shard, ended: Nanos, reply: &Reply, now: Now) {
        let took = ended.since(self.began);
        if shard.settings.latency_tracking {
            shard.stats.latencies.record(self.spec, took, 1);
        }
        let slow = SlowCommand { at: now.unix_seconds(), ..self.slow };
        shard.note_end(self.spec, took, (reply, Mark::START), || slow);
    }
}
