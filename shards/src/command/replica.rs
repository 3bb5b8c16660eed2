//! The rules for commands on a replica: which are reads, where they run, and which are rejected.
//!
//! A replica executes a read itself only if the read completes at once on a single shard or in a
//! group, so that it cannot see a partly applied batch of the primary's writes. It relays all other
//! reads to the primary. No command may change its keys.

#![forbid(unsafe_code)]

use replication::ReadTicket;
use store::Key;
use store::journal::Position;

use super::connection::pubsub::may_run_subscribed;
use super::cursors::continues_foreign_scan;
use super::policy::{RequestPolicy, home_of_keys};
use super::redirect::{Redirect, slots_of};
use super::{
    Args, CommandSpec, Flags, Flow, Group, NodeApi, OwnedArgs, Shard, access, execute, resolve,
    script_of,
};
use crate::ids::{DbId, ShardId, SlotId};
use crate::reply::Reply;
use crate::session::Session;
use crate::time::Now;

/// Where a replica sends a client's read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadTarget {
    /// The given shard has all keys of the read, and executes it while the replica holds a valid
    /// read lease from the primary.
    Shard(ShardId),
    /// The read is relayed to the primary.
    Primary,
}

/// Whether a client may read from a replica: it is authenticated, and has sent READONLY or uses the
/// `--resp-direct` port. Clients with CLIENT TRACKING may not, because a replica sends no
/// invalidations.
#[inline]
pub fn reads_from_replica(shard: &Shard, session: &Session) -> bool {
    (session.readonly || session.is_direct)
        && session.authenticated
        && !(shard.has_hooks && shard.tracking.get(session.connection).is_some())
}

impl CommandSpec {
    /// Whether the command reads one key, and never blocks.
    #[inline]
    pub fn is_simple_read(&self) -> bool {
        self.request_policy == RequestPolicy::Home
            && self.flags.has(Flags::READONLY)
            && !self.flags.has(Flags::BLOCKING)
            && !self.flags.has(Flags::DANGEROUS) // SORT_RO may read more keys than it declares
            && !matches!(self.group, Group::Limits | Group::Memcached)
    }
}

/// Whether a command may block. A replica cannot relay such a command, because it would delay the
/// other reads that share its connection to the primary.
fn may_block(spec: &CommandSpec, args: &Args<'_>) -> bool {
    let mut options = args.from(1).take_while(|word| !word.eq_ignore_ascii_case(b"streams"));
    spec.flags.has(Flags::BLOCKING)
        && (spec.name != "xread" || options.any(|word| word.eq_ignore_ascii_case(b"block")))
}

/// Whether a replica accepts a command as a read. It must be read-only and non-blocking and, in a
/// sharded cache, have all its keys in one hash slot of this replica set.
fn is_read(shard: &Shard, session: &Session, spec: &CommandSpec, args: &Args<'_>) -> bool {
    let Some(replica) = &shard.replica else { return false };
    let is_in_own_slot = || {
        let mut slots = slots_of(spec, args);
        slots.next().is_some_and(|first| {
            replica.upstream.stripes.contains(first) && slots.all(|slot| slot == first)
        })
    };
    // The primary would run the script's commands without the user's restrictions.
    let is_restricted_script = spec.request_policy == RequestPolicy::Script
        && access::restricted_user(shard, session).is_some();
    spec.flags.has(Flags::READONLY)
        && spec.takes(args.len())
        && !matches!(spec.group, Group::Limits | Group::Memcached)
        && !may_block(spec, args)
        && !is_restricted_script
        && (!shard.is_sharded() || is_in_own_slot())
}

/// The shard of a replica that can execute a read command by itself and without yielding, if there
/// is one.
pub fn home_of_read(shard: &Shard, spec: &CommandSpec, args: &Args<'_>) -> Option<ShardId> {
    use RequestPolicy::{Gather, Home, Sum, Values};
    let uses_only_its_keys = matches!(spec.request_policy, Home | Sum | Values | Gather)
        && spec.flags.has(Flags::READONLY)
        && !spec.flags.has(Flags::DANGEROUS)
        && spec.group != Group::Limits;
    home_of_keys(shard.partition, spec, args)
        .filter(|_| uses_only_its_keys && !continues_foreign_scan(shard, spec, args))
}

/// Decides whether a replica executes a client's read itself or relays it to the primary. Returns
/// `None` if the command is not a read that the client may run, in which case [`super::dispatch`]
/// handles it.
pub fn read_target(
    shard: &Shard,
    session: &Session,
    spec: &'static CommandSpec,
    args: &Args<'_>,
) -> Option<ReadTarget> {
    let spec = resolve(spec, args);
    let is_allowed = |spec: &'static CommandSpec, args: &Args<'_>| {
        spec.takes(args.len())
            && may_run_subscribed(session, spec)
            && !(shard.has_hooks && access::is_denied(shard, session, spec, args))
    };
    if !reads_from_replica(shard, session) || !is_allowed(spec, args) {
        return None;
    }
    let Some(transaction) = &session.transaction else {
        let target =
            || home_of_read(shard, spec, args).map_or(ReadTarget::Primary, ReadTarget::Shard);
        return is_read(shard, session, spec, args).then(target);
    };
    let only_reads = || {
        let is_ping = |spec: &CommandSpec| matches!(spec.name, "ping" | "echo");
        !transaction.queue.iter().all(|(spec, _)| is_ping(spec))
            && transaction.queue.iter().all(|(spec, args)| {
                let args = &args.as_args();
                is_allowed(spec, args) && (is_ping(spec) || is_read(shard, session, spec, args))
            })
    };
    let is_exec = spec.request_policy == RequestPolicy::Exec;
    (is_exec && !transaction.refused && only_reads()).then_some(ReadTarget::Primary)
}

/// The arguments with which a replica relays a read to the primary. EVALSHA_RO becomes EVAL_RO,
/// because the primary may not know a script that was loaded on the replica.
pub fn relayed_form(shard: &Shard, spec: &CommandSpec, args: &Args<'_>) -> OwnedArgs {
    let script = (spec.name == "evalsha_ro").then(|| script_of(&shard.scripts, spec, args));
    let words: Vec<&[u8]> = match script.flatten() {
        Some(script) => [&b"eval_ro"[..], &script.text].into_iter().chain(args.from(2)).collect(),
        // The arguments of a command from another shard lack its name.
        None => {
            let name = spec.parent().unwrap_or(spec.name).as_bytes();
            std::iter::once(name).chain(args.from(1)).collect()
        }
    };
    OwnedArgs::of(&words)
}

/// Whether a replica queues this command in the client's transaction, to relay it at EXEC.
pub(super) fn queues_read(
    shard: &Shard,
    session: &Session,
    spec: &CommandSpec,
    args: &Args<'_>,
) -> bool {
    session.transaction.is_some()
        && reads_from_replica(shard, session)
        && is_read(shard, session, spec, args)
}

/// Rejects a command that a replica of an unsharded cache can neither run nor relay.
pub(super) fn rejection(session: &Session, spec: &CommandSpec) -> Option<Redirect> {
    let needs_primary = |spec: &CommandSpec| {
        spec.flags.has(Flags::WRITE)
            || spec.flags.has(Flags::READONLY)
            || spec.request_policy == RequestPolicy::Script
            || !spec.keys.is_none()
            || matches!(spec.name, "client|tracking" | "sync" | "cl.export" | "config|rewrite")
    };
    let is_rejected = match &session.transaction {
        _ if session.is_remote && spec.group == Group::Limits => false, // its sender has admitted it
        Some(transaction) if spec.request_policy == RequestPolicy::Exec => {
            !transaction.refused && transaction.queue.iter().any(|(spec, _)| needs_primary(spec))
        }
        _ => needs_primary(spec),
    };
    is_rejected.then_some(Redirect::Replica)
}

impl Shard {
    /// Admits a read on a replica, and returns a ticket that identifies the last replicated change
    /// that the read depends on. Returns `None` if the replica holds no read lease for the keys.
    pub fn admit_read(&self, spec: &CommandSpec, args: &Args<'_>) -> Option<ReadTicket> {
        let replica = self.replica.as_ref()?;
        replica.gate.admit(slots_of(spec, args), replica.now)
    }

    /// Whether a key that a read command accesses on a replica, or one of that key's hash fields,
    /// has expired. Only the primary may remove expired data.
    pub fn reads_expired_key(
        &self,
        db: DbId,
        spec: &CommandSpec,
        args: &Args<'_>,
        now: Now,
    ) -> bool {
        spec.keys.of(args).any(|n| self.store.is_due(db, args.key(n, &self.hasher), now))
    }

    /// Whether this replica can answer a read of this shard's keys at once.
    #[inline]
    pub fn can_read_now(&self, db: DbId, spec: &CommandSpec, args: &Args<'_>, now: Now) -> bool {
        let Some(replica) = &self.replica else { return false };
        if !spec.keys.is_single() {
            let is_clean = |ticket| replica.gate.is_clean(ticket, replica.applied);
            return self.admit_read(spec, args).is_some_and(is_clean)
                && !self.reads_expired_key(db, spec, args, now);
        }
        let key = args.key(spec.keys.first as usize, &self.hasher);
        replica.gate.can_read_key(key.bytes, key.at.slot, replica.now, replica.applied)
            && !self.store.is_due(db, key, now)
            && !continues_foreign_scan(self, spec, args)
    }

    /// Whether this replica can read its `key` at once, and the key has not changed since `position`.
    pub fn can_read_at(&self, db: DbId, key: Key<'_>, position: Position, now: Now) -> bool {
        let Some(replica) = &self.replica else { return false };
        let applied = replica.applied.min(position);

        replica.gate.can_read_key(key.bytes, key.at.slot, replica.now, applied)
            && !self.store.is_due(db, key, now)
    }

    /// Whether this replica has a read lease for a key of any shard, and its last change is committed.
    #[inline]
    pub fn is_key_committed(&self, key: &[u8], slot: SlotId) -> bool {
        let any = Position(u64::MAX);
        self.replica.as_ref().is_some_and(|it| it.gate.can_read_key(key, slot, it.now, any))
    }

    /// The position up to which this replica knows the keys of all changes; 0 on other nodes.
    pub fn recorded_position(&self) -> Position {
        self.replica.as_ref().map_or(Position(0), |replica| replica.gate.recorded())
    }
}

/// Executes a read command on a replica, after the caller has checked that the read lease allows
/// it.
#[inline]
pub fn execute_read(
    shard: &mut Shard,
    session: &mut Session,
    node: &mut dyn NodeApi,
    (spec, args): (&'static CommandSpec, &Args<'_>),
    now: Now,
    reply: &mut Reply,
) {
    shard.stats.replica_reads.add(1);
    // As within EXEC, the command is already admitted and must not block.
    let flow = execute(shard, session, node, spec, args, now, reply, true);
    debug_assert!(matches!(flow, Flow::Done), "a replica's read takes one step");
}
