//! Records what a request script has learned from the cache and the clock, so that a trial run gets
//! the same results without repeating a command.

use routing::identity::Pairs;

use super::calls::Arguments;
use super::signatures::Signatures;
use crate::scripting::CommandKind;

/// Maximum size of one run's log. A request keeps it until its end, so this is far less than the
/// memory of a run. Later calls are not recorded.
const MAX_LOG_BYTES: usize = 128 << 10;
/// Size of a log above which its buffers are not kept for another run.
const KEPT_BYTES: usize = 4 << 10;

/// The commands of one run with their replies, its results of `os.time`, and its signatures.
#[derive(Debug, Default)]
pub(super) struct CallLog {
    pub(super) is_recording: bool,
    /// Whether the run has ended at its next command, because the cache was unavailable.
    pub(super) has_met_outage: bool,
    /// The command that awaits its reply. Each argument has its length before it.
    pending: Vec<u8>,
    /// Each command in the encoding of `pending`, and its reply.
    commands: Pairs,
    times: Vec<i64>,
    pub(super) signatures: Signatures,
}

/// How closely the command of a trial run must match the recorded one to get its reply.
#[derive(Clone, Copy, Debug)]
pub(super) enum CommandMatch {
    /// All arguments are equal, except that a blind write that differs is left out.
    Strict,
    /// The arguments may differ, as those of a counter for each path do.
    Name,
    /// Other arguments are allowed where they cannot hide a denial: a lookup is executed, and a blind
    /// write is left out. One request cannot have both, since the lookup may be meant to see that write.
    Harmless,
    /// Like `Harmless`, but a write whose reply the script uses is matched like `Name`. The request has
    /// been charged under the path that it was sent with, and the script goes on to its decision.
    Rewritten,
}

/// How a command gets its reply.
pub(super) enum Replayed<'a> {
    /// The real run has got this reply.
    Reply(&'a [u8]),
    /// The command is sent to the cache.
    Execute,
    /// The real run has found the cache unavailable at this point.
    Unavailable,
    /// The trial run ends, since the script could catch an error and let the request pass.
    Missing,
}

/// A trial run's position in the log of the real run.
pub(super) struct Replay {
    matching: CommandMatch,
    next_command: usize,
    next_time: usize,
    /// The keys of the writes that were left out. No reply about them shows the effect of those writes.
    stale_keys: Vec<Vec<u8>>,
    /// The kind of the commands that have differed from the recorded ones, also in earlier trials.
    pub(super) deviation: Option<CommandKind>,
}

/// What a run does with a log.
pub(super) enum LogAccess<'a> {
    Record(&'a mut CallLog),
    Replay(&'a CallLog, &'a mut Replay),
}

impl CallLog {
    pub(super) fn clear(&mut self) {
        if self.bytes() + self.signatures.bytes() > KEPT_BYTES {
            *self = Self::default();
        }

        self.is_recording = false;
        self.has_met_outage = false;
        self.pending.clear();
        self.commands.clear();
        self.times.clear();
        self.signatures.clear();
    }

    pub(super) fn record_command(&mut self, command: Arguments<'_>) {
        for argument in command.iter() {
            if !self.admit(size_of::<u32>() + argument.len()) {
                return;
            }
            self.pending.extend((argument.len() as u32).to_le_bytes());
            self.pending.extend_from_slice(argument);
        }
    }

    pub(super) fn record_reply(&mut self, reply: &[u8]) {
        if self.admit(reply.len()) {
            self.commands.push(&self.pending, reply);
            self.pending.clear();
        }
    }

    /// Whether `bytes` more are recorded. The first call that does not fit ends the recording, since
    /// a gap would shift the later calls.
    fn admit(&mut self, bytes: usize) -> bool {
        self.is_recording = self.is_recording && self.bytes() + bytes <= MAX_LOG_BYTES;
        self.is_recording
    }

    fn bytes(&self) -> usize {
        self.pending.len() + self.commands.bytes() + size_of_val(&self.times[..])
    }
}

impl Replay {
    pub(super) fn new(matching: CommandMatch) -> Self {
        Self { matching, next_command: 0, next_time: 0, stale_keys: Vec::new(), deviation: None }
    }

    /// Compares a command with the next one of `log`.
    pub(super) fn reply_to<'a>(
        &mut self,
        log: &'a CallLog,
        command: Arguments<'_>,
        kind: CommandKind,
    ) -> Replayed<'a> {
        if kind != CommandKind::BlindWrite && self.names_stale_key(command) {
            return Replayed::Missing;
        }

        let next = log.commands.iter().nth(self.next_command);
        self.next_command += 1;

        match next {
            Some((recorded, reply)) if self.matches(recorded, command, kind) => {
                Replayed::Reply(reply)
            }
            None if log.has_met_outage && log.is_recording => Replayed::Unavailable,
            _ => self.deviate(command, kind),
        }
    }

    fn names_stale_key(&self, command: Arguments<'_>) -> bool {
        command.iter().skip(1).any(|argument| self.stale_keys.iter().any(|key| key == argument))
    }

    fn matches(&self, recorded: &[u8], command: Arguments<'_>, kind: CommandKind) -> bool {
        let is_by_name = match self.matching {
            CommandMatch::Strict | CommandMatch::Harmless => false,
            CommandMatch::Rewritten => kind == CommandKind::Write,
            CommandMatch::Name => true,
        };

        let mut recorded = decode_arguments(recorded);
        if !is_by_name {
            return recorded.eq(command.iter());
        }

        let names = recorded.next().zip(command.get(0));
        names.is_some_and(|(one, other)| one.eq_ignore_ascii_case(other))
    }

    fn deviate(&mut self, command: Arguments<'_>, kind: CommandKind) -> Replayed<'static> {
        let is_only_kind = *self.deviation.get_or_insert(kind) == kind;

        match (self.matching, kind) {
            (CommandMatch::Name, _) => Replayed::Missing,
            (CommandMatch::Harmless | CommandMatch::Rewritten, CommandKind::Lookup)
                if is_only_kind =>
            {
                Replayed::Execute
            }
            (_, CommandKind::BlindWrite) if is_only_kind => {
                self.stale_keys.extend(command.get(1).map(<[u8]>::to_vec));
                Replayed::Reply(b"")
            }
            _ => Replayed::Missing,
        }
    }
}

impl LogAccess<'_> {
    /// The result of `os.time` at the Unix time `now`. A trial run gets that of the real run, since a
    /// key may contain it.
    pub(super) fn time(&mut self, now: i64) -> i64 {
        match self {
            Self::Record(log) => {
                if log.admit(size_of::<i64>()) {
                    log.times.push(now);
                }
                now
            }
            Self::Replay(log, replay) => {
                let recorded = log.times.get(replay.next_time);
                replay.next_time += 1;
                recorded.copied().unwrap_or(now)
            }
        }
    }
}

fn decode_arguments(mut command: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (len, rest) = command.split_first_chunk()?;
        let (argument, rest) = rest.split_at_checked(u32::from_le_bytes(*len) as usize)?;

        command = rest;
        Some(argument)
    })
}
