//! How commands ask for the memory that they need while they run.
//!
//! A read asks while its reply grows, and becomes `-OOM` if that is cut. A write cannot be undone, so
//! it asks for an estimate before it changes anything.

#![forbid(unsafe_code)]

use base::room::{self, Need, Reservation, STEP_BYTES};
use store::Key;
use store::journal::NAME_COPIES;
use store::snapshot::pauses_writes;

use super::connection::transaction;
use super::retained_memory::{has_room_for_libraries, library_bytes};
use super::{
    Args, CommandError, CommandSpec, Context, Flags, Group, MIN_ASKING_REPLY_BYTES, RequestPolicy,
    Shard, resolve,
};
use crate::reply::{Guard, LONG_BYTES, Mark, Recipient, Reply, small_work_bytes};
use crate::session::{Session, Transaction};

/// The name of the command that stands in for a request which was discarded for lack of memory. It is
/// unknown, so its error keeps its place among the replies, and aborts an open transaction.
pub const DISCARDED_REQUEST: &[u8] = b"(discarded for lack of memory)";

/// The memory of an element besides its bytes, in a collection or in a list of intermediate results.
pub(super) const ELEMENT_BYTES: usize = 96;
/// Number of arguments up to which a request without large ones is short.
pub(crate) const FEW_ARGS: usize = 8;
/// The length from which the copies of a key's name need room.
const LONG_NAME_BYTES: usize = 32 << 10;

/// Asks for the `bytes` that a command is about to allocate. They count as used until it ends.
#[inline]
pub(super) fn ask(bytes: usize) -> Result<(), CommandError> {
    if bytes < STEP_BYTES || room::claim(Need::Work, bytes) {
        Ok(())
    } else {
        Err(CommandError::NoRoom)
    }
}

/// Runs a question for room on behalf of a request. A write with [`Flags::ALLOW_FULL`], such as DEL, may use
/// the reserve, so that a full node can be emptied.
pub fn with_room_of<T>(spec: Option<&CommandSpec>, ask: impl FnOnce() -> T) -> T {
    let runs_when_full = spec.is_some_and(|it| it.flags.has(Flags::ALLOW_FULL));

    if runs_when_full { room::with_reserve(ask) } else { ask() }
}

/// The memory of the copies of a command's long key names, in the journal, notifications, logs and
/// other shards.
#[inline]
pub(crate) fn name_copy_bytes(spec: &CommandSpec, args: &Args<'_>) -> usize {
    if args.blobs().is_empty() && args.inline_bytes() < LONG_NAME_BYTES {
        return 0;
    }

    name_copies(spec) * long_name_bytes(spec, args)
}

/// A command that may create a key asks for one more copy, so that a DEL of that key will fit.
fn name_copies(spec: &CommandSpec) -> usize {
    NAME_COPIES + usize::from(spec.may_write() && !spec.flags.has(Flags::ALLOW_FULL))
}

#[inline(never)]
fn long_name_bytes(spec: &CommandSpec, args: &Args<'_>) -> usize {
    spec.keys.of(args).map(|n| args.at(n).len()).filter(|len| *len >= LONG_NAME_BYTES).sum()
}

/// The memory of the copies of a request's large arguments, except for those that its command asks for:
/// the names of keys, and others such as members to remove.
pub fn incidental_copy_bytes(spec: &CommandSpec, args: &Args<'_>) -> usize {
    const OTHER_COPIES: usize = 3;

    if args.blobs().is_empty() || !spec.takes(args.len()) {
        return 0;
    }

    let asks_for_values = spec.flags.has(Flags::DENYOOM)
        || spec.group == Group::Scripting
        || spec.request_policy == RequestPolicy::Channel
        || spec.flags.has(Flags::READONLY) && spec.keys.first > 0;
    let value_copies = if asks_for_values { 0 } else { OTHER_COPIES };

    let name_bytes = long_name_bytes(spec, args);
    let value_bytes = args.large_value_bytes().saturating_sub(name_bytes);

    name_copies(spec) * name_bytes + value_copies * value_bytes
}

/// The [`incidental_copy_bytes`] of all commands of a transaction.
fn queued_copy_bytes(queued: &Transaction) -> usize {
    queued.queue.iter().map(|(spec, args)| incidental_copy_bytes(spec, &args.as_args())).sum()
}

/// Whether a command on several shards must run alone, since it needs [`reserve_for_operation`].
#[inline]
pub fn needs_reservation(shard: &Shard, args: &Args<'_>) -> bool {
    shard.memory_ceiling > 0
        && args.inline_bytes() >= STEP_BYTES
        && args.encoded_len() >= STEP_BYTES
}

/// The room for a command or transaction on several shards, which they use in later turns.
///
/// # Errors
/// If the node has no room for its writes, and for the copies of its arguments that the shards get.
#[inline]
pub fn reserve_for_operation(
    shard: &Shard,
    session: &Session,
    spec: &'static CommandSpec,
    args: &Args<'_>,
) -> Result<Reservation, CommandError> {
    let queued_bytes = session.transaction.as_ref().map_or(0, |it| it.bytes);
    let is_short = || args.inline_bytes() + queued_bytes < STEP_BYTES && args.blobs().is_empty();

    if shard.memory_ceiling == 0 || is_short() {
        return Ok(Reservation::default());
    }
    reserve_for_long_operation(shard, session, spec, args)
}

#[inline(never)]
fn reserve_for_long_operation(
    shard: &Shard,
    session: &Session,
    spec: &'static CommandSpec,
    args: &Args<'_>,
) -> Result<Reservation, CommandError> {
    /// The memory of a queued command in the state of an operation, besides its arguments.
    const COMMAND_BYTES: usize = 512;

    let spec = if spec.group == Group::Scripting { resolve(spec, args) } else { spec };
    let copy_bytes = |args: &Args<'_>| {
        args.from(0).map(|arg| arg.len() + ELEMENT_BYTES / 2).sum::<usize>()
            - args.large_value_bytes()
    };
    let queued = session.transaction.as_deref();
    let queued = queued.filter(|_| spec.request_policy == RequestPolicy::Exec);

    let copied = match queued {
        Some(queued) => {
            queued.queue.iter().map(|(_, it)| COMMAND_BYTES + copy_bytes(&it.as_args())).sum()
        }
        // The client's shard keeps another copy for the slow log.
        None => 2 * copy_bytes(args),
    };
    let written = match queued {
        Some(queued) => transaction::write_bytes(shard, queued) + queued_copy_bytes(queued),
        None if spec.flags.has(Flags::DENYOOM) => shard.write_bytes(spec, args),
        None => 0,
    };
    let bytes = copied + written + incidental_copy_bytes(spec, args);
    if bytes < small_work_bytes() {
        return Ok(Reservation::default());
    }

    // This shard makes the copies at once.
    reserve(shard, spec, queued, bytes).inspect(|it| it.claim_part(copied))
}

/// The room for the copies of the large arguments in a transaction on one shard.
#[cold]
pub(super) fn reserve_for_queued_copies(
    shard: &Shard,
    exec: &CommandSpec,
    queued: &Transaction,
) -> Result<Reservation, CommandError> {
    let bytes = queued_copy_bytes(queued);
    if shard.memory_ceiling == 0 || bytes < small_work_bytes() {
        return Ok(Reservation::default());
    }

    reserve(shard, exec, Some(queued), bytes)
}

/// Reserves `bytes` for the command `spec`, or for the `queued` commands if it is EXEC.
fn reserve(
    shard: &Shard,
    spec: &CommandSpec,
    queued: Option<&Transaction>,
    bytes: usize,
) -> Result<Reservation, CommandError> {
    let runs_when_full = |spec: &CommandSpec| spec.flags.has(Flags::ALLOW_FULL);
    let may_use_reserve = match queued {
        Some(queued) => queued.queue.iter().all(|(spec, _)| runs_when_full(spec)),
        None => runs_when_full(spec),
    };
    let reserve = || Reservation::new(Need::Work, bytes);
    let reservation = if may_use_reserve { room::with_reserve(reserve) } else { reserve() };

    reservation.ok_or_else(|| {
        shard.refused_bytes.set(bytes);
        shard.count_lack_of_room(spec);

        let reason = CommandError::NO_ROOM;
        match queued {
            Some(_) => {
                CommandError::Other(format!("EXECABORT Transaction discarded because of: {reason}"))
            }
            None => CommandError::NoRoom,
        }
    })
}

/// Calls the handler of a command whose reply may be long.
#[inline]
pub(super) fn call_guarded(c: &mut Context<'_>) -> Result<(), CommandError> {
    let guard = match c.spec.flags.has(Flags::READONLY) && c.spec.group != Group::Scripting {
        true if c.in_exec => Guard::Lenient,
        true => Guard::On,
        false => Guard::Off,
    };

    let outer = c.reply.begin_guard(guard);
    let done = (c.spec.handler)(c);
    room::release();

    c.reply.end_guard(outer).and(done)
}

/// Repeats a command that has lacked room within a script or transaction, which may have written.
/// The command itself has changed nothing.
#[cold]
pub(super) fn retry_if_nested(
    c: &mut Context<'_>,
    mark: Mark,
    error: CommandError,
) -> Result<(), CommandError> {
    if !c.in_exec || error != CommandError::NoRoom {
        return Err(error);
    }

    c.reply.rewind(mark);
    room::with_reserve(|| call_guarded(c))
}

/// Replaces the reply of a read since `mark` by `-OOM` if it does not fit. The replies of a
/// transaction add up, but one that is shorter than the error stays.
#[inline]
pub(super) fn limit_queued_reply(spec: &CommandSpec, reply: &mut Reply, mark: Mark) {
    if reply.bytes.len() >= LONG_BYTES
        && spec.flags.has(Flags::READONLY)
        && !room::take(
            reply.copied_since(mark) + store::pace::growth_copy(&reply.bytes, STEP_BYTES),
        )
        && reply.bytes.len() >= small_work_bytes()
        && reply.copied_since(mark) > CommandError::NO_ROOM.len()
    {
        reply.replace_by_error(mark, CommandError::NO_ROOM);
    }
}

/// Replaces the reply of a read of keys since `mark` by `-OOM` if it does not fit. It is too short to
/// have asked while it grew, but those of pipelines and of many clients add up.
pub(super) fn limit_read(c: &mut Context<'_>, mark: Mark) {
    let len = c.reply.copied_since(mark);
    let may_fail = (MIN_ASKING_REPLY_BYTES..LONG_BYTES).contains(&len)
        && c.shard.memory_ceiling > 0
        && c.spec.flags.has(Flags::READONLY)
        && c.spec.keys.first > 0
        && !c.in_exec
        && !c.reply.protocol.is_memcached();

    if may_fail && !room::with_reserve(|| room::take(len)) {
        c.reply.replace_by_error(mark, CommandError::NO_ROOM);
        c.shard.stats.count_error(CommandError::NO_ROOM);
        c.shard.stats.failed_calls.of(c.spec).add(1);
        c.shard.count_lack_of_room(c.spec);
    }
}

/// Replaces the value since `mark` by a short error if it does not fit. The client's shard then replies
/// with `-OOM` for the whole command.
#[inline]
pub(super) fn limit_piece(reply: &mut Reply, mark: Mark) {
    if reply.bytes.len() >= LONG_BYTES
        && !room::with_reserve(|| room::take(reply.copied_since(mark)))
    {
        reply.replace_by_error(mark, "OOM");
    }
}

impl Reply {
    /// Lets the reply from here on be cut. Returns the state for [`Self::end_guard`].
    #[inline]
    pub(crate) fn begin_guard(&mut self, guard: Guard) -> Guard {
        std::mem::replace(&mut self.guard, guard)
    }

    /// Restores the `outer` state, and fails if the reply was cut. The caller must then rewind it.
    #[inline]
    pub(crate) fn end_guard(&mut self, outer: Guard) -> Result<(), CommandError> {
        match std::mem::replace(&mut self.guard, outer) {
            Guard::Cut => Err(CommandError::NoRoom),
            _ => Ok(()),
        }
    }

    /// Encodes elements that may not fit. A command that removes them does so only afterwards.
    #[inline]
    pub(crate) fn guarded(&mut self, encode: impl FnOnce(&mut Self)) -> Result<(), CommandError> {
        let has_written = self.recipient == Recipient::WritingScript;
        let outer = self.begin_guard(if has_written { Guard::Lenient } else { Guard::On });
        encode(self);
        self.end_guard(outer)?;

        if self.recipient == Recipient::Client { Ok(()) } else { self.ask_for_lua_copy() }
    }

    /// Asks for the memory of the Lua values that a script will make of this reply.
    fn ask_for_lua_copy(&self) -> Result<(), CommandError> {
        /// A shorter reply cannot take a step of memory in Lua.
        const MIN_BYTES: usize = 4 << 10;
        const LINES_PER_ELEMENT: usize = 2;

        if self.bytes.len() < MIN_BYTES {
            return Ok(());
        }

        let count_lines = |piece| memchr::memchr_iter(b'\n', piece).count();
        let lines: usize = store::pace::pieces(&self.bytes).map(count_lines).sum();
        let bytes = self.bytes.len() + lines / LINES_PER_ELEMENT * ELEMENT_BYTES;

        // An error would end the script, and lose the elements that it has removed.
        let is_exempt = || {
            self.recipient == Recipient::WritingScript && self.recipient.may_overdraw(bytes, bytes)
        };
        if bytes < STEP_BYTES || is_exempt() { Ok(()) } else { ask(bytes) }
    }

    /// Asks for the room to append one element of `len` bytes, before its command removes it. The
    /// elements of a transaction or pipeline add up.
    #[inline]
    pub(crate) fn ask_for_element(&self, len: usize) -> Result<(), CommandError> {
        if self.bytes.len() + len < STEP_BYTES { Ok(()) } else { self.ask_in_long_reply(len) }
    }

    #[inline(never)]
    fn ask_in_long_reply(&self, len: usize) -> Result<(), CommandError> {
        let copies = if self.recipient == Recipient::Client { 1 } else { 2 };
        ask(copies * len)?;

        let has_room = self.bytes.len() < LONG_BYTES
            || room::with_reserve(|| room::take(len))
            || self.bytes.len() < small_work_bytes();
        has_room.then_some(()).ok_or(CommandError::NoRoom)
    }

    /// Like [`Self::ask_for_element`], for the string that has been encoded since `mark`. Only a script
    /// copies a large one.
    #[inline]
    pub(crate) fn ask_for_value(&self, mark: Mark) -> Result<(), CommandError> {
        self.ask_for_element(match self.recipient {
            Recipient::Client => self.copied_since(mark),
            Recipient::Script | Recipient::WritingScript => self.len_since(mark),
        })
    }

    /// Whether the node can keep this result of a script until its client has read it. A small script runs
    /// without room, but the results of many add up. Only one that has written must not fail.
    #[inline]
    pub(crate) fn may_keep_result(&self) -> bool {
        self.bytes.len() < MIN_ASKING_REPLY_BYTES
            || self.recipient == Recipient::WritingScript
            || !room::with_reserve(room::is_exhausted)
    }

    /// Like [`Self::flatten`], for a script. The reply becomes an error if the copy does not fit.
    #[inline]
    pub(crate) fn flatten_if_room(&mut self) {
        if self.blobs.is_empty() {
            return;
        }

        let len = self.len();
        if room::take(len) || self.recipient.may_overdraw(len, len) {
            self.flatten();
        } else {
            self.replace_by_error(Mark::START, CommandError::NO_ROOM);
        }
    }
}

impl Shard {
    /// Counts a command that has failed with [`CommandError::NoRoom`], by the consumer that `status` names.
    #[cold]
    pub(super) fn count_lack_of_room(&self, spec: &CommandSpec) {
        let counter = if spec.group == Group::Scripting {
            &self.stats.refused_script_memory
        } else if spec.flags.has(Flags::DENYOOM) {
            &self.stats.refused_out_of_memory
        } else {
            &self.stats.refused_client_memory
        };

        counter.add(1);
    }

    /// How often a new value is in memory until the journal and the replicas have it.
    pub(super) fn copies_of_writes(&self) -> usize {
        1 + usize::from(self.store.recorder.is_some()) + 2 * usize::from(self.replication.is_some())
    }

    /// Whether the node has room to store the arguments of a write.
    #[inline]
    pub(super) fn has_room_to_store(&self, spec: &CommandSpec, args: &Args<'_>) -> bool {
        self.memory_ceiling == 0
            || args.len() <= FEW_ARGS && args.blobs().is_empty() && spec.group != Group::Scripting
            || self.has_room_to_store_long(spec, args)
    }

    #[inline(never)]
    fn has_room_to_store_long(&self, spec: &CommandSpec, args: &Args<'_>) -> bool {
        if spec.changes_catalog() && !has_room_for_libraries(self, spec, args) {
            return false;
        }

        let received = args.from(1).map(<[u8]>::len).sum();
        let claimed = self.write_bytes(spec, args) + name_copy_bytes(spec, args);

        self.claim_for_args(received, claimed)
    }

    /// Asks for the room to keep `received` bytes of arguments, and claims the `bytes` of their copies.
    pub(super) fn claim_for_args(&self, received: usize, bytes: usize) -> bool {
        // The estimate of the copies shows how far the arguments expand.
        let stored = received.max(bytes / (self.copies_of_writes() + 1));

        self.keys_have_room_for(stored, received) && self.claim_for_write(bytes)
    }

    /// Whether the node has room for the copies of the large arguments of a write that adds no data.
    /// Other requests may have used up the room that the parser has found for them.
    #[inline]
    pub(super) fn has_room_to_copy(&self, spec: &CommandSpec, args: &Args<'_>) -> bool {
        args.blobs().is_empty() || self.has_room_to_copy_blobs(spec, args)
    }

    #[cold]
    fn has_room_to_copy_blobs(&self, spec: &CommandSpec, args: &Args<'_>) -> bool {
        // A memcached command asks for its value itself, and its key is short.
        self.memory_ceiling == 0
            || spec.group == Group::Memcached
            || with_room_of(Some(spec), || room::take(incidental_copy_bytes(spec, args)))
            || self.follows_writer()
    }

    /// Whether the node has room for a command with [`Flags::MAY_GROW`]. It is refused only when the
    /// room [is exhausted](room::is_exhausted).
    #[inline]
    pub(super) fn has_room_to_change(&self, args: &Args<'_>) -> bool {
        let bytes = || args.from(0).map(|arg| ELEMENT_BYTES + arg.len()).sum();

        self.memory_ceiling == 0 || room::take_unless_exhausted(bytes()) || self.follows_writer()
    }

    /// Whether a command may run although the keys must not grow, since it has [`Flags::MOVES`].
    #[cold]
    pub(super) fn has_room_to_move(&self, spec: &CommandSpec) -> bool {
        spec.flags.has(Flags::MOVES) && self.allows_moves()
    }

    /// Whether commands with [`Flags::MOVES`] may run. As in Redis, `maxmemory` rejects them.
    pub(super) fn allows_moves(&self) -> bool {
        let maxmemory = self.settings.maxmemory;

        (maxmemory == 0 || self.node_memory_estimate() <= maxmemory) && !self.is_exhausted()
    }

    /// Whether work in progress has no room left, on a node that may refuse writes.
    pub(super) fn is_exhausted(&self) -> bool {
        self.memory_ceiling > 0 && !self.follows_writer() && room::is_exhausted()
    }

    /// The memory that a write takes in addition to its arguments.
    #[inline(never)]
    pub(super) fn write_bytes(&self, spec: &CommandSpec, args: &Args<'_>) -> usize {
        /// The memory of a parsed JSON value or DUMP payload for each byte of its text.
        const EXPANSION: usize = 6;
        /// The first byte of the DUMP payload of a string, which does not expand.
        const STRING_PAYLOAD: u8 = 0;

        let bytes: usize = args.from(1).map(<[u8]>::len).sum();
        let large_bytes = args.large_value_bytes();
        let copies = self.copies_of_writes();

        let overhead = args.len() * ELEMENT_BYTES;
        match spec.group {
            // The key takes a large argument over, and lends it to the journal.
            Group::String if !matches!(spec.name, "append" | "setrange") => {
                let replicated = 2 * usize::from(self.replication.is_some());
                overhead + copies * (bytes - large_bytes) + replicated * large_bytes
            }
            Group::Generic if args.get(3).is_some_and(|it| it.first() == Some(&STRING_PAYLOAD)) => {
                overhead + (copies + 1) * bytes
            }
            // Each change has a record with the key's name: HSETEX alternates between two kinds of
            // record, and the writes to a string never share one.
            _ if matches!(spec.name, "hsetex" | "bitfield") => {
                overhead + (copies + 1) * (bytes + args.len() * args.at(1).len())
            }
            Group::Scripting if spec.changes_catalog() => library_bytes(self, spec, args),
            Group::Json | Group::Generic => overhead + (copies + EXPANSION) * bytes,
            _ => overhead + (copies + 1) * bytes,
        }
    }

    /// Takes the room for a write out of the `reservation` of its transaction or operation. That room
    /// would otherwise count twice, and be missing for the later commands.
    #[inline]
    pub(crate) fn claim_reserved(
        &self,
        reservation: &Reservation,
        spec: &CommandSpec,
        args: &Args<'_>,
    ) {
        if !reservation.is_empty() {
            self.claim_part_of(reservation, spec, args);
        }
    }

    #[inline(never)]
    fn claim_part_of(&self, reservation: &Reservation, spec: &CommandSpec, args: &Args<'_>) {
        let written = if spec.flags.has(Flags::DENYOOM) { self.write_bytes(spec, args) } else { 0 };
        let bytes = written + incidental_copy_bytes(spec, args);

        if bytes > 0 {
            reservation.claim_part(bytes);
        }
    }

    /// Asks for the `bytes` that a write is about to allocate, here and on the replicas.
    fn claim_for_write(&self, bytes: usize) -> bool {
        if bytes < STEP_BYTES || self.memory_ceiling == 0 || self.follows_writer() {
            return true;
        }

        // A pause holds a connection only after its first write, which could restart the scan again.
        let has_room =
            !pauses_writes() && bytes <= self.replica_room() && room::claim(Need::Work, bytes);
        if !has_room {
            self.refused_bytes.set(bytes);
        }
        has_room
    }

    /// The memory that the roomiest replica has left for a write. It holds two copies of that: the
    /// message and the value.
    pub(super) fn replica_room(&self) -> usize {
        let replication = self.replication.as_ref().filter(|_| self.memory_ceiling > 0);
        let Some(replication) = replication else { return usize::MAX };

        // The ceiling grants half of a replica's room, and counts the writes since its last report.
        let below_ceiling = self.memory_ceiling.saturating_sub(self.node_memory_estimate());
        let granted = (below_ceiling as usize + room::unit()).saturating_mul(2);
        granted.min(replication.confirmed.room.get())
    }
}

impl Context<'_> {
    /// The memory of a key with its value.
    pub(super) fn bytes_of(&self, key: Key<'_>) -> usize {
        self.shard.store.peek_entry(self.session.db, key, self.now).map_or(0, |entry| entry.bytes)
    }

    /// Asks for the memory to store a new value of `bytes`, and for `scratch_bytes` to compute it.
    pub(super) fn ask_to_store(
        &self,
        bytes: usize,
        scratch_bytes: usize,
    ) -> Result<(), CommandError> {
        self.ask_to_keep(bytes)?;

        let total =
            bytes.saturating_mul(self.shard.copies_of_writes()).saturating_add(scratch_bytes);

        self.shard.claim_for_write(total).then_some(()).ok_or(CommandError::NoRoom)
    }

    /// Asks for the memory to enlarge the keys by `bytes` that the journal does not record.
    pub(super) fn ask_to_grow(&self, bytes: usize) -> Result<(), CommandError> {
        self.ask_to_keep(bytes)?;
        self.ask_to_store(0, bytes)
    }

    /// Asks for the memory of a partial write that pads a string by `padding_bytes`. It copies a string
    /// that a reply or the journal holds.
    #[inline]
    pub(super) fn ask_to_patch(
        &self,
        key: Key<'_>,
        padding_bytes: usize,
    ) -> Result<(), CommandError> {
        if self.shard.memory_ceiling == 0 {
            return Ok(());
        }
        self.ask_to_grow(padding_bytes)?;

        // Only this node makes the copy, so the room of the replicas does not matter.
        let copied_bytes = self.shard.store.bytes_copied_by_write(self.session.db, key);
        if copied_bytes == 0 || self.shard.follows_writer() {
            return Ok(());
        }
        ask(padding_bytes + copied_bytes)
    }

    /// Asks for the memory to store a collection of `count` members with these `lengths`.
    pub(super) fn ask_to_collect(
        &self,
        count: usize,
        lengths: impl Iterator<Item = usize>,
    ) -> Result<(), CommandError> {
        self.ask_to_store(store::pace::each(lengths).sum(), 2 * count * ELEMENT_BYTES)
    }
}
