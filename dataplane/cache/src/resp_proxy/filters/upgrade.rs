//! Carries the commands of Lua filters from the old process of an upgrade to the new one.
//!
//! Each shard of the old process has one socket. Both sides begin with the byte [`ACCEPTED`], and then
//! send RESP arrays of strings. Replies may come in any order.
//!
//! ```text
//! old --> new   NUMBER TIMEOUT-NS USER COMMAND ARGUMENT...
//! old <-- new   NUMBER reply REPLY | NUMBER unavailable | NUMBER too-large
//! ```

use std::os::fd::OwnedFd;

use driver::conn::{Keyed, Table};
use driver::{ConnKey, Driver, Event, Owner};
use scripting::CommandFailure;
use shards::time::Nanos;
use store::number;

use super::calls::{Call, CallId, Calls, NewCall, Origin, Stage};
use crate::relay::ACCEPTED;
use crate::relay::reply_reader::{InvalidReply, ReplyReader};
use crate::relay::send_buffer::SendBuffer;
use crate::resp::split_header;
use crate::resp_proxy::frames::string;
use crate::shard::Context;

const REPLY: &[u8] = b"reply";
const UNAVAILABLE: &[u8] = b"unavailable";
const TOO_LARGE: &[u8] = b"too-large";

struct ProcessLink {
    key: ConnKey,
    reader: ReplyReader,
    output: SendBuffer,
}

/// The state of the link to the new process.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Successor {
    /// No new process is ready yet.
    #[default]
    Awaited,
    Ready(ConnKey),
    /// The new process has ended, or belongs to a release without Lua filters.
    Gone,
}

/// A shard's links to the previous and the next process.
#[derive(Default)]
pub(super) struct ProcessLinks {
    table: Table<ProcessLink>,
    successor: Successor,
    has_output: bool,
}

impl Keyed for ProcessLink {
    fn key(&self) -> ConnKey {
        self.key
    }
}

impl ProcessLinks {
    pub(super) fn has(&self, key: ConnKey) -> bool {
        self.table.has(key)
    }

    fn open<D: Driver>(&mut self, cx: &mut Context<'_, D>, socket: OwnedFd) -> Option<ConnKey> {
        let opened = cx.open(socket.into(), Owner::RespProxy);
        let key = opened
            .inspect_err(|error| tracing::warn!(%error, "Lua filters cannot follow the upgrade"))
            .ok()?;

        let mut output = SendBuffer::default();
        output.extend(&[ACCEPTED]);
        self.table.put(Box::new(ProcessLink { key, reader: ReplyReader::default(), output }));
        Some(key)
    }

    pub(super) fn add_predecessor<D: Driver>(&mut self, cx: &mut Context<'_, D>, socket: OwnedFd) {
        self.open(cx, socket);
    }

    pub(super) fn set_successor<D: Driver>(&mut self, cx: &mut Context<'_, D>, socket: OwnedFd) {
        self.successor = self.open(cx, socket).map_or(Successor::Gone, Successor::Ready);
    }

    /// Sends a call to the new process, if that is ready. Returns an outcome if it never will be.
    pub(super) fn forward(
        &mut self,
        call: &mut Call,
        now: Nanos,
    ) -> Option<Result<(), CommandFailure>> {
        let link = match self.successor {
            Successor::Awaited => return None,
            Successor::Ready(key) => self.table.get(key),
            Successor::Gone => None,
        };
        let Some(link) = link else { return Some(Err(CommandFailure::Unavailable)) };

        let out = &mut link.output.queued;
        let command = call.command.as_args();
        out.array(3 + command.len());
        out.text(call.id.number());
        out.text(call.deadline.since(now).0);
        out.bulk(&call.user);
        command.from(0).for_each(|word| out.bulk(word));

        call.stage = Stage::Forwarded;
        self.has_output = true;
        None
    }

    /// Sends the outcome of a call to the previous process.
    pub(super) fn reply(
        &mut self,
        key: ConnKey,
        number: u64,
        outcome: Result<&[u8], CommandFailure>,
    ) {
        let Some(link) = self.table.get(key) else { return };

        let out = &mut link.output.queued;
        out.array(2 + usize::from(outcome.is_ok()));
        out.text(number);
        match outcome {
            Ok(reply) => {
                out.bulk(REPLY);
                out.bulk(reply);
            }
            Err(CommandFailure::Unavailable) => out.bulk(UNAVAILABLE),
            Err(CommandFailure::ReplyTooLarge) => out.bulk(TOO_LARGE),
        }
        self.has_output = true;
    }

    pub(super) fn flush(&mut self, driver: &mut impl Driver) {
        if std::mem::take(&mut self.has_output) {
            self.table.iter_mut().for_each(|link| _ = link.output.flush(driver, link.key));
        }
    }

    pub(super) fn event<D: Driver>(
        &mut self,
        cx: &mut Context<'_, D>,
        calls: &mut Calls,
        key: ConnKey,
        event: Event,
    ) {
        let Some(link) = self.table.get(key) else { return };
        let is_successor = self.successor == Successor::Ready(key);

        let handled = match event {
            Event::Received(_, buffer) => link.reader.receive(cx.driver.bytes(buffer), |frame| {
                let read = match is_successor {
                    true => read_outcome(calls, frame),
                    false => read_command(calls, key, frame, cx.now.mono),
                };
                read.ok_or(InvalidReply)
            }),
            Event::Sent(_, payload) => {
                link.output.sent(payload);
                link.output.flush(cx.driver, key);
                Ok(())
            }
            _ => Err(InvalidReply),
        };
        if handled.is_ok() {
            return;
        }

        self.table.take(key);
        cx.driver.close(key);
        if is_successor {
            self.successor = Successor::Gone;
            for call in calls.iter_mut().filter(|call| call.stage == Stage::Forwarded) {
                call.stage = Stage::Answered(Err(CommandFailure::Unavailable));
            }
            calls.wake_unfinished();
        }
    }
}

/// The strings of an array.
fn words(frame: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = split_header(frame).map_or(&b""[..], |(_, elements)| elements);
    std::iter::from_fn(move || {
        let word;
        (word, rest) = string(rest)?;
        Some(word)
    })
}

fn read_command(calls: &mut Calls, link: ConnKey, frame: &[u8], now: Nanos) -> Option<()> {
    let mut words = words(frame).peekable();
    let origin = Origin::Predecessor { link, number: number::unsigned(words.next()?)? };
    let deadline = now.after(Nanos(number::unsigned(words.next()?)?));
    let user = words.next()?;

    words.peek()?;
    calls.open(NewCall { origin, user, deadline }, words);
    Some(())
}

fn read_outcome(calls: &mut Calls, frame: &[u8]) -> Option<()> {
    let mut words = words(frame);
    let id = CallId::from_number(number::unsigned(words.next()?)?);
    let Some(call) = calls.get(id).filter(|call| call.stage == Stage::Forwarded) else {
        return Some(());
    };

    call.stage = Stage::Answered(match words.next()? {
        REPLY => {
            call.reply.bytes.extend_from_slice(words.next()?);
            Ok(())
        }
        TOO_LARGE => Err(CommandFailure::ReplyTooLarge),
        _ => Err(CommandFailure::Unavailable),
    });
    calls.wake(id);
    Some(())
}
