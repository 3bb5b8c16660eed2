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

    /// Adds the leading `requests` that need no further check like [`Self::push`], and notes them in
    /// the session. Each comes with the hash of its first key. Returns their number.
    #[inline(never)]
    pub fn push_simple<'r>(
        &mut self,
        shard: &Shard,
        session: &mut Session,
        requests: impl Iterator<Item = (&'static CommandSpec, Args<'r>, KeyHash)>,
    ) -> usize {
        let requester = requester_of(session);
        let first_request = self.order.len();
        let mut last_spec: Option<&'static CommandSpec> = None;

        for (spec, args, at) in requests {
            let is_repeated = last_spec.is_some_and(|last| std::ptr::eq(last, spec));
            if !(is_repeated || is_simple(spec))
                || !spec.takes(args.len())
                || !args.blobs().is_empty()
            {
                break;
            }
            last_spec = Some(spec);

            let home = shard.partition.home(at.slot);
            let added_bytes = self.part_for_request(home).push_with_key(requester, spec, &args, at);
            self.other_bytes += added_bytes;
            self.forwarded_reads += u64::from(home != shard.id && spec.flags.has(Flags::READONLY));
        }

        let Some(spec) = last_spec else { return 0 };
        let count = self.order.len() - first_request;
        session.last_command = Some(spec);
        session.commands += count as u64;

        let shape = Shape::Run { requests: count as u32 };
        self.push_command(Command { spec, shape, is_silent: false });
        count
    }
}

#[inline]
fn is_simple(spec: &CommandSpec) -> bool {
    spec.request_policy == RequestPolicy::Home
        && spec.group != CommandGroup::Limits
        && !spec.flags.has(Flags::CONTAINER)
        && !spec.flags.has(Flags::BLOCKING)
        && !spec.flags.has(Flags::DANGEROUS) // SORT_RO may read more keys than it declares
        && spec.keys.is_single()
}
