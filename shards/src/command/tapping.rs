//! Reports commands to `corelane tap`: their name, first key and error code, but never a value.

#![forbid(unsafe_code)]

use std::net::SocketAddr;

use store::glob::GlobMatcher;
use store::tap::{TapEvent, TapFilter, TapProtocol, printable};

use super::key_browser::MAX_KEY_BYTES;
use super::{Args, CommandSpec, OwnedArgs, Shard};
use crate::slow_log::SlowCommand;
use crate::time::{Nanos, Now};

/// Maximum number of pattern bytes examined when matching one key against the glob pattern of a
/// `corelane tap` filter. A key that needs more counts as not matching.
const MATCH_WORK: usize = 1_024;
/// Maximum length of the error code, such as `WRONGTYPE`, that `corelane tap` reports for a
/// command.
const MAX_CODE_BYTES: usize = 16;

/// A command that has been executed or rejected.
#[derive(Clone, Copy, Debug)]
pub(super) struct FinishedCall<'a> {
    /// The command's entry in the command table.
    pub(super) spec: &'static CommandSpec,
    /// The command's first key, if it has one.
    pub(super) key: Option<&'a [u8]>,
    /// The client's address, if the client is connected to this shard.
    pub(super) client: Option<SocketAddr>,
    /// The time for which the command has waited behind others of its event loop iteration.
    pub(super) queued: Nanos,
    /// The command's execution time.
    pub(super) took: Nanos,
    /// The text of the error reply, if any.
    pub(super) error: Option<&'a [u8]>,
}

impl FinishedCall<'_> {
    fn event(&self, now: Now) -> TapEvent {
        let phases = [("queue", self.queued.0 / 1_000), ("execute", self.took.0 / 1_000)];
        let key = self.key.unwrap_or_default();
        let target = printable(key);
        TapEvent {
            time_us: now.wall_us,
            protocol: TapProtocol::Redis,
            client: self.client.map(|address| address.to_string()),
            operation: self.spec.name.to_ascii_uppercase().replace('|', " "),
            key_hex: (target.as_bytes() != key)
                .then(|| hex::encode(&key[..key.len().min(MAX_KEY_BYTES)])),
            target,
            error: self.error.map(error_code),
            duration_us: self.duration_us(),
            phases_us: phases.into_iter().map(|(name, us)| (name.into(), us)).collect(),
            ..TapEvent::default()
        }
    }

    fn duration_us(&self) -> u64 {
        self.queued.0 / 1_000 + self.took.0 / 1_000
    }
}

impl Shard {
    /// Whether an active `corelane tap` session may report this command, whose duration must then
    /// be measured.
    #[inline]
    pub(super) fn is_tapped(&self, spec: &CommandSpec, args: &Args<'_>) -> bool {
        self.taps.is_active() && self.any_tap_selects(spec, args)
    }

    #[cold]
    fn any_tap_selects(&self, spec: &CommandSpec, args: &Args<'_>) -> bool {
        let key = first_key(spec, args);
        self.taps.any(|filter| selects(filter, spec, key))
    }

    /// Reports a command that was rejected with `error` before its execution to `corelane tap`.
    #[cold]
    pub fn tap_rejected(
        &mut self,
        (spec, args): (&'static CommandSpec, &Args<'_>),
        client: Option<SocketAddr>,
        error: &[u8],
        now: Now,
    ) {
        if self.taps.is_active() {
            let spec = super::resolve(spec, args);
            let (key, error, zero) = (first_key(spec, args), Some(error), Nanos(0));
            self.tap_call(
                &FinishedCall { spec, key, client, queued: zero, took: zero, error },
                now,
            );
        }
    }

    /// Reports a finished command to the `corelane tap` sessions whose filters it matches.
    #[cold]
    pub(super) fn tap_call(&mut self, call: &FinishedCall<'_>, now: Now) {
        let matches = |filter: &TapFilter| {
            call.duration_us() >= filter.slower_than_us
                && filter.status.is_none_or(|status| status.matches(0, call.error.is_some()))
                && selects(filter, call.spec, call.key)
        };
        self.taps.report(now.mono, matches, || call.event(now));
    }

    /// Reports a command that spanned several event loop iterations to `corelane tap`, taking its
    /// arguments and duration from the SLOWLOG entry `slow`.
    #[cold]
    pub(super) fn tap_long_call(
        &mut self,
        spec: &'static CommandSpec,
        slow: &SlowCommand,
        error: Option<&[u8]>,
        now: Now,
    ) {
        let args = OwnedArgs::of(&slow.args.iter().collect::<Vec<_>>());
        let (key, client, queued) = (first_key(spec, &args.as_args()), slow.peer, Nanos(0));
        self.tap_call(&FinishedCall { spec, key, client, queued, took: slow.took, error }, now);
    }
}

/// Whether a command has the name and the key that a filter asks for.
fn selects(filter: &TapFilter, spec: &CommandSpec, key: Option<&[u8]>) -> bool {
    let has_name = |name: &String| {
        name.eq_ignore_ascii_case(spec.name)
            || spec.parent().is_some_and(|parent| name.eq_ignore_ascii_case(parent))
    };
    let has_key = |pattern: &String| {
        key.is_some_and(|key| {
            let mut work = MATCH_WORK;
            GlobMatcher::default().resume(pattern.as_bytes(), key, false, &mut work) == Some(true)
        })
    };
    filter.command.as_ref().is_none_or(has_name) && filter.key.as_ref().is_none_or(has_key)
}

pub(super) fn first_key<'a>(spec: &CommandSpec, args: &Args<'a>) -> Option<&'a [u8]> {
    spec.takes(args.len()).then(|| args.get(spec.keys.of(args).next()?))?
}

/// Extracts the leading code of an error reply, such as `WRONGTYPE`. The rest is left out, because
/// it may quote the command's arguments.
pub(super) fn error_code(text: &[u8]) -> String {
    let code = text.split(u8::is_ascii_whitespace).next().unwrap_or_default();
    let is_code =
        (1..=MAX_CODE_BYTES).contains(&code.len()) && code.iter().all(u8::is_ascii_uppercase);
    printable(if is_code { code } else { b"ERR" })
}
