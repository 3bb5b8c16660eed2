//! How commands ask for the state that they keep outside the keys: watches, subscriptions, tracking
//! prefixes, awaited keys, the names of clients, ACL users and function libraries.
//!
//! The client's shard asks for all shards before the command starts, so it runs on all or on none. The
//! definitions of a journal, a snapshot or a replica's primary never pass here.

#![forbid(unsafe_code)]

use base::room::{self, Need, STEP_BYTES};
use store::rdb::{PayloadError, import_libraries_within};
use store::{Catalog, Section};

use super::server::{acl_file, definitions};
use super::{Args, CommandError, CommandSpec, Group, NodeApi, Shard};
use crate::reply::Reply;
use crate::script::compiled_bytes;
use crate::session::Session;

/// The name of the command that stands in for a WATCH which was discarded for lack of memory, like
/// [`DISCARDED_REQUEST`](super::DISCARDED_REQUEST).
pub const DISCARDED_WATCH: &[u8] = b"(WATCH discarded for lack of memory)";

/// The memory of a name in one table, besides its text.
const ENTRY_BYTES: usize = 192;
/// The memory of a library on one shard, besides the copies of its code.
const LIBRARY_BYTES: usize = 2 << 10;
/// A client with less state may use the reserve, so that ordinary clients work on a full node.
const SMALL_SESSION_BYTES: usize = 4 << 10;
/// A name of a client up to this length needs no room. Libraries set it while they connect.
const SHORT_LABEL_BYTES: usize = 256;

/// The estimated memory that a command with [`KEEPS_ARGS`](super::Flags::KEEPS_ARGS) keeps on all shards.
pub(super) fn retained_bytes(
    shard: &Shard,
    node: &dyn NodeApi,
    spec: &CommandSpec,
    args: &Args<'_>,
) -> usize {
    match spec.name {
        "acl|load" => acl_file::load_bytes(shard, node),
        "acl|save" | "config|rewrite" => acl_file::save_bytes(shard),
        "function|load" | "function|restore" => library_bytes(shard, spec, args),
        "cl.define" => {
            definitions::added_code(shard, args).map(|code| code_bytes(shard, code)).sum()
        }
        _ => kept_bytes(shard, spec, args),
    }
}

/// The estimated memory that FUNCTION LOAD or FUNCTION RESTORE takes on all shards.
pub(super) fn library_bytes(shard: &Shard, spec: &CommandSpec, args: &Args<'_>) -> usize {
    /// Three bytes of LZF expand to at most 264.
    const MAX_EXPANSION: usize = 88;
    /// The least memory of a library, as a multiple of its code.
    const MIN_COPIES: usize = 8;

    if spec.name == "function|load" {
        return code_bytes(shard, args.at(args.len() - 1));
    }

    // Libraries beyond this budget would have no room to be compiled.
    let budget = room::left(Need::Work).min(u32::MAX as usize) / MIN_COPIES;
    let payload = args.at(2);

    match import_libraries_within(payload, budget) {
        Ok(codes) => codes.iter().map(|code| code_bytes(shard, code)).sum(),
        // The command itself reports a damaged payload.
        Err(PayloadError::Footer) => 0,
        Err(PayloadError::Format) => MIN_COPIES * MAX_EXPANSION * payload.len(),
    }
}

/// The estimated memory of a library on all shards. Each compiles it twice, first to check it.
fn code_bytes(shard: &Shard, code: &[u8]) -> usize {
    usize::from(shard.partition.shards()) * (LIBRARY_BYTES + 2 * compiled_bytes(code))
}

/// The estimated memory that storing a cached script and its stamp takes on all shards.
pub(super) fn stored_script_bytes(shard: &Shard, text: &[u8]) -> usize {
    /// The copies besides those of the catalogs: in the request, on its link, in the journal and for
    /// the replicas.
    const PASSING_COPIES: usize = 4;

    (usize::from(shard.partition.shards()) + PASSING_COPIES) * (2 * ENTRY_BYTES + text.len())
}

/// The memory that the catalog must leave free once it has grown by `added` bytes. A large one takes
/// neither the room for its own copies, nor any other that the node keeps.
pub(super) fn room_beside_catalog(shard: &Shard, added: usize) -> usize {
    let for_copies = Catalog::room_for_copies(shard.store.catalog.encoded_len() + added);
    if for_copies == 0 {
        return 0;
    }

    // The node's figure includes the catalog, but not its latest changes.
    room::current().map_or(0, |room| for_copies.max(room.kept_for_copies as usize))
}

/// The estimated memory that a command keeps of its arguments on all shards.
pub fn kept_bytes(shard: &Shard, spec: &CommandSpec, args: &Args<'_>) -> usize {
    let shards = usize::from(shard.partition.shards());
    let entries = |first| args.from(first).map(|name| ENTRY_BYTES + name.len()).sum::<usize>();

    match spec.name {
        "acl|setuser" => {
            let stored = shard.store.catalog.get(Section::User, args.at(2));
            if stored.is_some() && args.from(3).all(revokes) {
                return 0;
            }

            // Each shard parses the whole user again, and holds its text, too.
            shards * (2 * entries(0) + 8 * stored.map_or(0, <[u8]>::len))
        }
        "hello" | "client|setname" | "client|setinfo" => {
            args.from(1).map(<[u8]>::len).filter(|len| *len > SHORT_LABEL_BYTES).sum()
        }
        "client|tracking" => 2 * entries(3),
        "watch" => 3 * entries(1),
        // The session and the reply have each name, and any shard may.
        _ => (2 + shards) * entries(1),
    }
}

/// Whether a rule of ACL SETUSER only takes rights away, which must work on a full node.
fn revokes(rule: &[u8]) -> bool {
    const WORDS: [&[u8]; 7] = [
        b"off",
        b"nocommands",
        b"reset",
        b"resetpass",
        b"resetkeys",
        b"resetchannels",
        b"clearselectors",
    ];

    matches!(rule.first(), Some(b'<' | b'!' | b'-'))
        || WORDS.iter().any(|word| word.eq_ignore_ascii_case(rule))
}

/// Whether the node has room for `bytes` more that the command `spec` of this client keeps.
pub(super) fn has_room_to_keep(
    shard: &Shard,
    session: &Session,
    spec: &CommandSpec,
    bytes: usize,
) -> bool {
    let is_small = bytes < STEP_BYTES && session.memory() < SMALL_SESSION_BYTES;

    if bytes == 0 {
        true
    } else if spec.changes_catalog() {
        let need = if spec.group == Group::Scripting { Need::Write } else { Need::Buffer };

        room::has(need, bytes.saturating_add(room_beside_catalog(shard, 0)))
    } else if is_small {
        room::with_reserve(|| room::take(bytes))
    } else {
        room::has(Need::Buffer, bytes)
    }
}

/// Like [`has_room_to_keep`], for FUNCTION LOAD or FUNCTION RESTORE.
#[cold]
pub(super) fn has_room_for_libraries(shard: &Shard, spec: &CommandSpec, args: &Args<'_>) -> bool {
    let bytes = library_bytes(shard, spec, args) + room_beside_catalog(shard, 0);
    let has_room = room::has(Need::Write, bytes);

    if !has_room {
        shard.refused_bytes.set(bytes);
    }
    has_room
}

/// Whether the node has room for a command to wait for its keys, as BLPOP does.
#[inline]
pub fn has_room_to_block(shard: &Shard, args: &Args<'_>) -> bool {
    if shard.memory_ceiling == 0 {
        return true;
    }

    let bytes = args.from(1).map(|key| ENTRY_BYTES + 2 * key.len()).sum();
    if bytes < SMALL_SESSION_BYTES {
        room::with_reserve(|| room::take(bytes))
    } else {
        room::has(Need::Buffer, bytes)
    }
}

impl Shard {
    /// Replies with `-OOM` to a command for whose state or copies there is no room, and counts that.
    #[cold]
    pub fn refuse_for_memory(&self, reply: &mut Reply) {
        self.stats.refused_client_memory.add(1);
        self.stats.count_error(CommandError::NO_ROOM);
        reply.error(CommandError::NO_ROOM.as_bytes());
    }
}

impl Session {
    /// Notes that the node has had no room for a command. After a WATCH, the next transaction fails
    /// instead of running unguarded.
    pub fn note_refusal(&mut self, spec: &CommandSpec) {
        self.has_refused_watch |= spec.name == "watch";
    }
}
