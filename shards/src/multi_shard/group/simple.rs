//! The short way into a group, for the usual requests of a pipeline: one key, and nothing to observe.
//!
//! The conditions on the node and the client are checked once for a pipeline. Each request then only
//! needs its flags and its slot.

#![forbid(unsafe_code)]

use store::KeyHash;

use super::{Command, Group, Shape, requester_of};
use crate::command::{Args, CommandSpec, Flags, Group as CommandGroup, RequestPolicy, Shard};
use crate::session::{ServerMode, Session};

impl Group {
    /// Whether [`Self::push_simple`] may be used for a client's requests, as long as no client is
    /// blocked on a key.
    pub fn takes_simple_requests(shard: &Shard, session: &Session) -> bool {
        session.is_plain()
            && session.mode == ServerMode::Standalone
            && !shard.has_hooks
            && shard.replica.is_none()
            && shard.routing.is_none()
    }

    /// Adds a command like [`Self::push`] and notes it in the session, if its only key has the hash
    /// `at` and it needs no further check. Returns `false` otherwise.
    #[inline]
    pub fn push_simple(
        &mut self,
        shard: &Shard,
        session: &mut Session,
        spec: &'static CommandSpec,
        args: &Args<'_>,
        at: KeyHash,
    ) -> bool {
        if !is_simple(spec, args) {
            return false;
        }
        session.last_command = Some(spec);
        session.commands += 1;

        let home = spec.partition(shard.partition).home(at.slot);
        let part = self.part_for_request(home);
        let added_bytes = part.push_with_key(requester_of(session), spec, args, at);

        self.other_bytes += added_bytes;
        self.forwarded_reads += u64::from(home != shard.id && spec.flags.has(Flags::READONLY));
        self.push_command(Command { spec, shape: Shape::Forwarded, is_silent: false });
        true
    }
}

#[inline]
fn is_simple(spec: &CommandSpec, args: &Args<'_>) -> bool {
    spec.request_policy == RequestPolicy::Home
        && spec.group != CommandGroup::Limits
        && !spec.flags.has(Flags::CONTAINER)
        && !spec.flags.has(Flags::BLOCKING)
        && !spec.flags.has(Flags::DANGEROUS) // SORT_RO may read more keys than it declares
        && spec.keys.is_single()
        && spec.takes(args.len())
        && args.blobs().is_empty()
}
