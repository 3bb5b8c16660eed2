//! Records what a request script has learned from the cache and the clock, so that a trial run gets
//! the same results without executing a command.

use routing::identity::Pairs;

use super::calls::Arguments;

/// Maximum size of one run's log. A request keeps it until its end, so this is far less than the
/// memory of a run. Later calls are not recorded.
const MAX_LOG_BYTES: usize = 128 << 10;
/// Size of a log above which its buffers are not kept for another run.
const KEPT_BYTES: usize = 4 << 10;

/// The commands of one run with their replies, and its results of `os.time`.
#[derive(Debug, Default)]
pub(super) struct CallLog {
    pub(super) is_recording: bool,
    /// The command that awaits its reply. Each argument has its length before it.
    pending: Vec<u8>,
    /// Each command in the encoding of `pending`, and its reply.
    commands: Pairs,
    times: Vec<i64>,
}

/// How closely the command of a trial run must match the recorded one to get its reply.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CommandMatch {
    /// All arguments are equal.
    Exact,
    /// The arguments may differ, as those of a counter for each path do.
    Name,
}

/// A trial run's position in the log of the real run.
pub(super) struct Replay<'a> {
    log: &'a CallLog,
    matching: CommandMatch,
    next_command: usize,
    next_time: usize,
}

/// What a run does with a log.
pub(super) enum LogAccess<'a> {
    Record(&'a mut CallLog),
    Replay(Replay<'a>),
}

impl CallLog {
    pub(super) fn clear(&mut self) {
        if self.bytes() > KEPT_BYTES {
            *self = Self::default();
        }

        self.is_recording = false;
        self.pending.clear();
        self.commands.clear();
        self.times.clear();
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

impl<'a> Replay<'a> {
    pub(super) fn new(log: &'a CallLog, matching: CommandMatch) -> Self {
        Self { log, matching, next_command: 0, next_time: 0 }
    }

    /// The reply of the next recorded command, if `command` matches that.
    pub(super) fn reply_to(&mut self, command: Arguments<'_>) -> Option<&'a [u8]> {
        let (recorded, reply) = self.log.commands.iter().nth(self.next_command)?;
        self.next_command += 1;

        let mut recorded = decode_arguments(recorded);
        let is_match = match self.matching {
            CommandMatch::Exact => recorded.eq(command.iter()),
            CommandMatch::Name => recorded.next()?.eq_ignore_ascii_case(command.get(0)?),
        };
        is_match.then_some(reply)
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
            Self::Replay(replay) => {
                let recorded = replay.log.times.get(replay.next_time);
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
