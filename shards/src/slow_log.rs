//! The entries of SLOWLOG and COMMANDLOG: slow commands, large requests and large replies.
//!
//! Shard 0 holds the logs of the whole node. An entry travels there through its client's shard,
//! which adds the client's name and address.

#![forbid(unsafe_code)]

use std::collections::VecDeque;
use std::io::Write;
use std::net::SocketAddr;

use base::room;

use crate::command::{Args, CommandSpec};
use crate::ids::ShardId;
use crate::session::Session;
use crate::time::Nanos;

/// Maximum number of arguments that a log entry shows, as in Valkey.
const MAX_ARGS: usize = 32;
/// Maximum bytes of each argument that a log entry shows, as in Valkey.
const MAX_ARG_BYTES: usize = 128;

/// One of the logs that COMMANDLOG shows. SLOWLOG shows the log of slow commands too.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CommandLog {
    /// The log of slow commands.
    #[default]
    Slow,
    /// The log of large requests.
    LargeRequest,
    /// The log of large replies.
    LargeReply,
}

impl CommandLog {
    /// Each log with its name in COMMANDLOG.
    pub const NAMES: [(&str, Self); 3] = [
        ("slow", Self::Slow),
        ("large-request", Self::LargeRequest),
        ("large-reply", Self::LargeReply),
    ];
}

/// An entry of SLOWLOG or COMMANDLOG.
#[derive(Clone, Debug)]
pub struct SlowCommand {
    /// The log that the entry belongs to.
    pub log: CommandLog,
    /// Size of the request or reply, for an entry in the log of large requests or replies.
    pub bytes: usize,
    /// When the command ended, in Unix seconds.
    pub at: u64,
    /// The command's execution time.
    pub took: Nanos,
    /// The truncated and redacted arguments.
    pub args: TruncatedArgs,
    /// The client's address, where it has one.
    pub peer: Option<SocketAddr>,
    /// The client's name.
    pub name: Box<[u8]>,
    /// The client's shard and connection number, as long as that shard has yet to add the client's
    /// name and address to this log entry.
    pub client_at: Option<(ShardId, u64)>,
}

impl SlowCommand {
    /// Creates a SLOWLOG entry for the client of `session`, or for the client of another shard on
    /// whose behalf `session` runs.
    pub fn new(session: &Session, args: TruncatedArgs, took: Nanos, at: u64) -> Self {
        let Session { peer, stands_for, .. } = *session;
        let (log, bytes) = (CommandLog::Slow, 0);
        Self {
            log,
            bytes,
            at,
            took,
            args,
            peer,
            name: session.labels().logged_name(),
            client_at: stands_for,
        }
    }

    /// Turns this into an entry of the log of large requests or replies, with the size `bytes`.
    pub fn with_bytes(self, log: CommandLog, bytes: usize) -> Self {
        Self { log, bytes, ..self }
    }
}

/// A command's arguments for a log: truncated, and with passwords redacted.
#[derive(Clone, Debug, Default)]
pub struct TruncatedArgs {
    bytes: Vec<u8>,
    ends: Vec<usize>,
}

impl TruncatedArgs {
    /// Truncates and redacts the arguments of a call.
    pub fn of(spec: &CommandSpec, args: &Args<'_>) -> Self {
        // Forwarded commands carry no name, so use the spec's, in capitals as most clients do.
        let name = if args.at(0).is_empty() { spec.parent().unwrap_or(spec.name) } else { "" };
        let name = name.to_ascii_uppercase();
        let displayed = if args.len() > MAX_ARGS { MAX_ARGS - 1 } else { args.len() };
        let len = args.from(0).take(displayed).map(|arg| arg.len().min(MAX_ARG_BYTES)).sum();
        let mut all =
            Self { bytes: Vec::with_capacity(len), ends: Vec::with_capacity(displayed + 1) };
        for n in 0..displayed {
            let arg = match args.at(n) {
                _ if is_secret(spec, args, n) => b"(redacted)",
                [] if n == 0 => name.as_bytes(),
                arg => arg,
            };
            all.bytes.extend_from_slice(&arg[..arg.len().min(MAX_ARG_BYTES)]);
            if arg.len() > MAX_ARG_BYTES {
                all.write(format_args!("... ({} more bytes)", arg.len() - MAX_ARG_BYTES));
            }
            all.ends.push(all.bytes.len());
        }
        if displayed < args.len() {
            all.write(format_args!("... ({} more arguments)", args.len() - displayed));
            all.ends.push(all.bytes.len());
        }
        all
    }

    fn write(&mut self, text: std::fmt::Arguments<'_>) {
        // Writing to a vector cannot fail.
        let _ = self.bytes.write_fmt(text);
    }

    /// Iterates over the arguments.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        let start = |n: usize| if n == 0 { 0 } else { self.ends[n - 1] };
        (0..self.ends.len()).map(move |n| &self.bytes[start(n)..self.ends[n]])
    }
}

/// Whether an argument must be redacted in logs.
pub(crate) fn is_secret(spec: &CommandSpec, args: &Args<'_>, n: usize) -> bool {
    let before = |distance: usize, word: &[u8]| {
        n.checked_sub(distance).is_some_and(|n| args.at(n).eq_ignore_ascii_case(word))
    };
    match spec.name {
        "auth" => n > 0,
        "acl|setuser" | "acl|getuser" | "acl|deluser" => n > 1,
        "hello" => before(1, b"auth") || before(2, b"auth"),
        "config" | "config|set" => n > 2 && n % 2 == 1 && before(1, b"requirepass"),
        _ => false,
    }
}

/// Drops the oldest entries of a log, which are at its back, down to `max_len`. While the node is short
/// of room, a log keeps only half a unit, which is at least the default length.
pub(crate) fn trim_log<T>(entries: &mut VecDeque<T>, max_len: usize) {
    /// The memory of a large entry. Only a long client name, which has asked for room, adds more.
    const ENTRY_BYTES: usize = 8 << 10;

    entries.truncate(max_len);

    if room::is_long_queue((entries.len() * ENTRY_BYTES) as u64) {
        entries.truncate(room::unit() / 2 / ENTRY_BYTES);
        entries.shrink_to(2 * entries.len());
    }
}

/// The recent entries of SLOWLOG or one COMMANDLOG, newest first.
#[derive(Debug, Default)]
pub(crate) struct SlowLog {
    entries: VecDeque<(u64, SlowCommand)>,
    next: u64,
}

impl SlowLog {
    /// Adds an entry, and keeps only the newest `max`.
    pub(crate) fn add(&mut self, command: SlowCommand, max: usize) {
        self.entries.push_front((self.next, command));
        self.next += 1;
        trim_log(&mut self.entries, max);
    }

    pub(crate) fn latest(&self) -> impl ExactSizeIterator<Item = &(u64, SlowCommand)> {
        self.entries.iter()
    }

    /// Removes all entries. Entry IDs keep counting.
    pub(crate) fn reset(&mut self) {
        self.entries = VecDeque::new();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{OwnedArgs, lookup};

    #[track_caller]
    fn check(line: &str, expect: &str) {
        let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        let args = OwnedArgs::of(&words);
        let spec = lookup(words[0]).unwrap();
        let displayed = TruncatedArgs::of(spec, &args.as_args());
        let displayed: Vec<_> = displayed.iter().map(String::from_utf8_lossy).collect();
        assert_eq!(displayed.join(" "), expect);
    }

    #[test]
    fn long_calls_are_shortened_and_passwords_left_out() {
        check("get a", "get a");
        check("AUTH user secret", "AUTH (redacted) (redacted)");
        check("hello 3 AUTH u p SETNAME n", "hello 3 AUTH (redacted) (redacted) SETNAME n");
        check(
            "config set maxmemory 1 requirepass secret",
            "config set maxmemory 1 requirepass (redacted)",
        );
        let long = "x".repeat(130);
        check(&format!("get {long}"), &format!("get {}... (2 more bytes)", &long[..128]));
        let keys = " k".repeat(32);
        check(
            &format!("del{keys}"),
            &format!("del{}... (2 more arguments)", " k".repeat(30) + " "),
        );
    }

    #[test]
    fn ids_continue_after_a_reset() {
        let slow = SlowCommand {
            log: CommandLog::Slow,
            bytes: 0,
            at: 0,
            took: Nanos(1),
            args: TruncatedArgs::default(),
            peer: None,
            name: Box::default(),
            client_at: None,
        };
        let mut log = SlowLog::default();
        (0..5).for_each(|_| log.add(slow.clone(), 3));
        assert_eq!(log.latest().map(|(number, _)| *number).collect::<Vec<_>>(), [4, 3, 2]);
        log.reset();
        log.add(slow, 3);
        assert_eq!(log.latest().next().unwrap().0, 5);
    }
}
