//! Builds the clients' replies from those in a group's parts, and counts the commands.

#![forbid(unsafe_code)]

use store::pace;

use super::{Command, Group, Part, PartState, Shape};
use crate::command::{Args, CommandSpec, RequestPolicy, Shard};
use crate::multi_shard::{FromThread, merge};
use crate::reply::{Mark, Reply};
use crate::session::Session;
use crate::time::{Nanos, Now};

/// How much of a group has been replied to: indexes in its lists.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Cursor {
    pub(super) operation: usize,
    pub(super) command: usize,
    pub(super) request: usize,
    pub(super) span: usize,
    /// Number of the next operation's last commands that its client runs again.
    pub(super) repeated: usize,
    /// The error of a refused part that the current command has needed.
    rejection: Option<&'static str>,
}

impl Shape {
    fn is_counted_by_home(self) -> bool {
        matches!(self, Self::Forwarded | Self::Run { .. })
    }
}

impl Group {
    /// The connection of the next operation that has no reply yet, in a finished group.
    pub fn next_connection(&self) -> Option<u64> {
        self.operations.get(self.cursor.operation).map(|operation| operation.connection)
    }

    /// Appends the replies of the operation of [`Self::next_connection`] to `out`. `ended` is the
    /// time at which the group has finished.
    pub fn write_replies(
        &mut self,
        (shard, session): (&mut Shard, &Session),
        unpacker: FromThread<'_>,
        (now, ended): (Now, Nanos),
        out: &mut Reply,
    ) {
        let operation = self.operations[self.cursor.operation];
        self.cursor.operation += 1;
        out.protocol = operation.protocol;
        let repeated = std::mem::take(&mut self.cursor.repeated);

        for _ in repeated..operation.commands as usize {
            let (command, mark) = (self.commands[self.cursor.command], out.mark());
            self.write_reply(shard, unpacker, out);
            if let Some(error) = self.cursor.rejection.take() {
                out.rewind(mark);
                out.error(error.as_bytes());
            }
            if !command.shape.is_counted_by_home() {
                count_error(shard, command.spec, out, mark);
            }
            if let Shape::EachKey { spans_end, .. } = command.shape {
                let start = std::mem::replace(&mut self.cursor.span, spans_end as usize);
                let spans = &self.copied_spans[start..spans_end as usize];
                let call = (command.spec, &Args::new(&self.copied_bytes, spans, &[]));
                shard.end_operation(
                    session,
                    call,
                    ended.since(operation.started),
                    (out, mark),
                    now,
                );
            }
            if command.is_silent {
                out.rewind(mark);
            }
        }

        if self.is_on_replica {
            (0..repeated).for_each(|_| self.skip_reply(unpacker, out));
            self.release_log_entries(shard);
        }
    }

    /// Drops the reply of a read that runs again, and neither counts nor logs it.
    fn skip_reply(&mut self, unpacker: FromThread<'_>, out: &mut Reply) {
        let shape = self.commands[self.cursor.command].shape;
        self.cursor.command += 1;

        let mark = out.mark();
        if let Shape::EachKey { keys, spans_end } = shape {
            self.cursor.span = spans_end as usize;
            self.write_run(keys, unpacker, out);
        } else {
            self.write_run(1, unpacker, out);
        }
        out.rewind(mark);
    }

    fn write_reply(&mut self, shard: &Shard, unpacker: FromThread<'_>, out: &mut Reply) {
        let Command { spec, shape, .. } = self.commands[self.cursor.command];
        self.cursor.command += 1;
        if !shape.is_counted_by_home() {
            shard.stats.commands.add(1);
            shard.stats.count_call_elsewhere(spec);
        }
        match shape {
            Shape::Forwarded | Shape::Whole => {
                self.next_part().into_iter().for_each(|part| part.replies.copy_next(unpacker, out));
            }
            Shape::Run { requests } => self.write_run(requests, unpacker, out),
            Shape::Transaction { commands } => {
                out.array(commands as usize);
                for _ in pace::each(0..commands) {
                    let (spec, mark) = (self.commands[self.cursor.command].spec, out.mark());
                    self.write_reply(shard, unpacker, out);
                    count_error(shard, spec, out, mark);
                }
            }
            Shape::EachKey { keys, .. } if spec.request_policy == RequestPolicy::Values => {
                self.write_values(keys, unpacker, out);
            }
            Shape::EachKey { keys, .. } => self.write_total(spec, keys, out),
        }
    }

    /// Writes the next `keys` replies as an array. One is an error only if its shard has lacked room.
    fn write_values(&mut self, keys: u32, unpacker: FromThread<'_>, out: &mut Reply) {
        let start = out.mark();
        let mut lacks_room = false;

        out.array(keys as usize);
        for _ in pace::each(0..keys) {
            let Some(part) = self.next_part() else { continue };
            let mark = out.mark();
            part.replies.copy_next(unpacker, out);
            lacks_room |= out.is_error_since(mark);
        }

        if lacks_room {
            out.replace_by_error(start, crate::command::CommandError::NO_ROOM);
        }
    }

    /// Writes the replies of the next `requests`, one after the other.
    fn write_run(&mut self, requests: u32, unpacker: FromThread<'_>, out: &mut Reply) {
        for _ in 0..requests {
            if let Some(part) = self.next_part() {
                part.replies.copy_next(unpacker, out);
            } else if let Some(error) = self.cursor.rejection.take() {
                out.error(error.as_bytes());
            }
        }
    }

    /// Writes the first error of the next `keys` replies, or else their sum or OK.
    fn write_total(&mut self, spec: &CommandSpec, keys: u32, out: &mut Reply) {
        let (mut sum, mut has_failed) = (0, false);
        for _ in pace::each(0..keys) {
            let Some(reply) = self.next_part().map(|part| part.replies.take()) else { continue };
            match reply.first() {
                Some(b':') => sum += merge::head(reply).map_or(0, |(number, _)| number),
                Some(b'-') if !std::mem::replace(&mut has_failed, true) => {
                    out.bytes.extend_from_slice(reply);
                }
                _ => {}
            }
        }
        match spec.request_policy {
            _ if has_failed => {}
            RequestPolicy::Sum => out.integer(sum),
            _ => out.ok(),
        }
    }

    /// The part with the reply to the next request, or `None` if that has not run.
    #[inline]
    fn next_part(&mut self) -> Option<&mut Part> {
        let home = self.order[self.cursor.request];
        self.cursor.request += 1;
        let part = self.parts[usize::from(home.0)].as_deref_mut()?;
        match part.state {
            PartState::Done | PartState::Held => return Some(part),
            PartState::Refused(error) => self.cursor.rejection = Some(error),
            _ => self.cursor.rejection = self.rejection,
        }
        None
    }
}

fn count_error(shard: &Shard, spec: &'static CommandSpec, reply: &Reply, mark: Mark) {
    if let Some(text) = reply.error_since(mark) {
        shard.stats.count_error(text);
        shard.stats.failed_calls.of(spec).add(1);
    }
}
