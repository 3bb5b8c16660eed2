//! Asks for the room of the commands that a script calls.

#![forbid(unsafe_code)]

use base::room::{self, Need, STEP_BYTES};

use super::Limits;
use crate::command::{Args, CommandSpec, Flags, name_copy_bytes, with_room_of};
use crate::reply::Recipient;

/// The memory of a write besides its arguments.
const WRITE_BYTES: usize = 64;
/// The room that a script leaves for copies of its writes: those of the replicas, or of a snapshot.
const WRITE_COPIES: usize = 2;
/// The copies of a call's arguments: on their way to another shard, and in its reply or the journal.
const CALL_COPIES: usize = 2;
/// The size up to which the writes of a script may take the last unit.
const TINY_WRITES_BYTES: usize = 2 * STEP_BYTES;

/// The memory that the writes of one script have added.
#[derive(Debug, Default)]
pub(crate) struct ScriptGrowth {
    /// The estimated size of the writes that add data.
    written_bytes: usize,
    /// The size of the journal records, which stay in memory until the script ends.
    pub(crate) recorded_bytes: usize,
}

impl ScriptGrowth {
    /// Counts the script's next call, and returns whether the node has room for it.
    #[inline]
    pub(super) fn admit(
        &mut self,
        spec: &CommandSpec,
        args: &Args<'_>,
        recipient: Recipient,
        limits: &Limits,
    ) -> bool {
        let has_room = if spec.flags.has(Flags::DENYOOM) {
            self.written_bytes += args.inline_bytes() + WRITE_BYTES;
            self.written_bytes < STEP_BYTES || self.has_room_to_store(spec, args, recipient, limits)
        } else {
            args.inline_bytes() < STEP_BYTES || has_room_to_copy(spec, args, recipient)
        };

        has_room && (self.recorded_bytes < STEP_BYTES || self.has_room_to_record(spec, recipient))
    }

    fn has_room_to_store(
        &self,
        spec: &CommandSpec,
        args: &Args<'_>,
        recipient: Recipient,
        limits: &Limits,
    ) -> bool {
        let call_bytes = args.inline_bytes();
        let claimed = (CALL_COPIES + WRITE_COPIES) * call_bytes + name_copy_bytes(spec, args);

        // The replicas' copies of earlier writes already count as used.
        let earlier_bytes = if limits.is_replicated { 0 } else { self.written_bytes - call_bytes };
        let wanted = claimed + WRITE_COPIES * earlier_bytes;

        let has_room = room::has(Need::Work, wanted)
            && (claimed < STEP_BYTES || room::raise_claim(Need::Work, claimed));
        if !has_room && !may_overdraw(recipient, self.written_bytes, wanted) {
            return false;
        }

        // The reserve of a replica has room for the writes of a smaller script.
        WRITE_COPIES * self.written_bytes <= limits.replica_room
            || self.written_bytes <= room::unit()
    }

    /// The records of a pop or a move can be far longer than its arguments.
    fn has_room_to_record(&self, spec: &CommandSpec, recipient: Recipient) -> bool {
        !spec.flags.has(Flags::WRITE)
            || with_room_of(Some(spec), || room::has(Need::Work, STEP_BYTES))
            || may_overdraw(recipient, self.recorded_bytes, STEP_BYTES)
    }
}

/// Like [`Recipient::may_overdraw`], for writes. With their copies, those of a few small scripts would take
/// all that is left.
fn may_overdraw(recipient: Recipient, total_bytes: usize, bytes: usize) -> bool {
    recipient.may_overdraw(total_bytes, bytes)
        && (total_bytes <= TINY_WRITES_BYTES || room::leaves_last_unit(bytes))
}

/// Claims the room for the copies of a long call that adds no data.
fn has_room_to_copy(spec: &CommandSpec, args: &Args<'_>, recipient: Recipient) -> bool {
    let copied = CALL_COPIES * args.inline_bytes() + name_copy_bytes(spec, args);

    with_room_of(Some(spec), || room::raise_claim(Need::Work, copied))
        || recipient.may_overdraw(args.inline_bytes(), copied)
}
