//! MULTI, EXEC, DISCARD, WATCH, UNWATCH.

#![forbid(unsafe_code)]

use std::collections::BTreeSet;

use base::room::{self, Reservation};
use store::pace;

use crate::effects::Notice;
use crate::ids::{ClientId, DbId, ShardId, SlotId};
use crate::reply::Reply;
use crate::session::{Session, Transaction};
use crate::slot::slot_of;
use crate::time::Now;

use super::pubsub;
use crate::command::retained_memory::{has_room_to_keep, retained_bytes};
use crate::command::working_memory::{limit_queued_reply, reserve_for_queued_copies, with_room_of};
use crate::command::{
    Args, Availability, COMMAND_NS, CommandError, CommandSpec, Context, Flags, Flow, Group,
    NodeApi, OwnedArgs, Shard, WriteBarrier, access, count_error_in_transaction, databases,
    execute, execute_observed, observers, select_of,
};

type Done = Result<(), CommandError>;

/// Maximum bytes that one transaction may queue, including overhead.
pub(crate) const MAX_QUEUED_BYTES: usize = 1 << 30;

/// Queues a command between MULTI and EXEC.
pub(crate) fn queue(
    shard: &mut Shard,
    session: &mut Session,
    node: &dyn NodeApi,
    spec: &'static CommandSpec,
    args: &Args<'_>,
    now: Now,
    reply: &mut Reply,
) {
    base::spend(COMMAND_NS);

    if spec.flags.has(Flags::KEEPS_ARGS) && !has_room_to_queue(shard, session, node, spec, args) {
        session.transaction.iter_mut().for_each(|transaction| transaction.abort());
        return shard.refuse_for_memory(reply);
    }

    let selected = select_of(spec, args, databases(shard, session));
    let Some(transaction) = &mut session.transaction else { return };
    let (stats, queued) = (shard.stats.clone(), transaction.memory());
    let mut refuse = |text: String| {
        transaction.refused = true;
        stats.count_error(&text);
        reply.error(text.as_bytes());
    };
    if spec.flags.has(Flags::NO_MULTI) {
        return refuse(format!("ERR Command '{}' not allowed inside a transaction", spec.name));
    }
    if spec.flags.has(Flags::DENYOOM)
        && !shard.has_room_for(spec, args, now)
        && !shard.has_room_to_move(spec)
    {
        shard.stats.refused_out_of_memory.add(1);
        return refuse(CommandError::OutOfMemory.text());
    }
    let args = args.to_owned();
    if queued + args.memory() > MAX_QUEUED_BYTES {
        shard.stats.refused_transaction_size.add(1);
        return refuse("ERR the transaction is too large: at most 1 GiB may be queued".into());
    }
    // EXEC copies the queue once more, into the journal or to other shards.
    let has_room = |queue: &Vec<_>| {
        let moved = if queue.len() == queue.capacity() { size_of_val(&queue[..]) } else { 0 };
        with_room_of(Some(spec), || room::take(2 * (args.memory() + moved)))
    };
    if queued >= room::STEP_BYTES && !transaction.refused && !has_room(&transaction.queue) {
        shard.stats.refused_client_memory.add(1);
        stats.count_error(CommandError::NO_ROOM);
        transaction.abort();
        return reply.error(CommandError::NO_ROOM.as_bytes());
    }
    if queued >= room::STEP_BYTES && transaction.refused {
        return reply.simple("QUEUED");
    }

    transaction.bytes += args.memory();
    transaction.large_value_bytes += args.as_args().large_value_bytes();
    transaction.selected = selected.or(transaction.selected);
    pace::push(&mut transaction.queue, (spec, args));
    reply.simple("QUEUED");
}

/// Whether the node has room for the state that a transaction keeps, with one more command.
#[cold]
fn has_room_to_queue(
    shard: &Shard,
    session: &mut Session,
    node: &dyn NodeApi,
    spec: &CommandSpec,
    args: &Args<'_>,
) -> bool {
    let transaction = session.transaction.as_mut().filter(|_| shard.memory_ceiling > 0);
    let Some(transaction) = transaction else { return true };

    let added = retained_bytes(shard, node, spec, args);
    transaction.kept_bytes = transaction.kept_bytes.saturating_add(added);
    let bytes = transaction.kept_bytes;
    has_room_to_keep(shard, session, spec, bytes)
}

impl Transaction {
    /// Frees the queued commands, for lack of memory. EXEC will fail.
    pub fn abort(&mut self) {
        pace::free(std::mem::take(&mut self.queue));
        *self = Self { refused: true, ..Self::default() };
    }
}

/// The memory that the writes of a transaction take in addition to its queue.
pub(crate) fn write_bytes(shard: &Shard, transaction: &Transaction) -> usize {
    writes(transaction).map(|(spec, args)| shard.write_bytes(spec, &args.as_args())).sum()
}

/// The queued commands that may add data.
fn writes(transaction: &Transaction) -> impl Iterator<Item = &(&'static CommandSpec, OwnedArgs)> {
    pace::each(&transaction.queue).filter(|(spec, _)| spec.flags.has(Flags::DENYOOM))
}

/// The room for the writes of a transaction, or `None` if they must not run. Evicts keys if they need
/// room.
pub(crate) fn reserve(
    shard: &mut Shard,
    transaction: Option<&Transaction>,
    now: Now,
) -> Option<Reservation> {
    if !shard.has_room(now) {
        return None;
    }
    let Some(transaction) = transaction.filter(|it| it.bytes >= room::STEP_BYTES) else {
        return Some(Reservation::default());
    };

    room::release();
    let bytes = write_bytes(shard, transaction);
    let received = writes(transaction).map(|(_, args)| args.memory()).sum();

    shard.claim_for_args(received, bytes).then(Reservation::from_claim)
}

/// Ends a transaction and all watches of a session.
pub fn discard_transaction(shard: &mut Shard, session: &mut Session) {
    if let Some(transaction) = session.transaction.take() {
        pace::free(transaction.queue);
    }
    unwatch_all(shard, session);
}

fn unwatch_all(shard: &mut Shard, session: &mut Session) {
    session.has_refused_watch = false;
    if session.watched.is_empty() {
        return;
    }
    let slots = pace::each(session.watched.take()).map(|(_, key)| slot_of(&key));
    request_unwatch(shard, session.id, slots);
}

/// Removes a client's WATCHes on this shard, and queues their removal on the other shards that own
/// `slots`.
pub(crate) fn request_unwatch(
    shard: &mut Shard,
    client: ClientId,
    slots: impl Iterator<Item = SlotId>,
) {
    shard.store.watches.unwatch(client);
    let mut homes: Vec<ShardId> = slots.map(|slot| shard.partition.home(slot)).collect();
    pace::sort_unstable_by(&mut homes, Ord::cmp);
    homes.dedup();
    let others = homes.into_iter().filter(|home| *home != shard.id);
    shard.effects.unwatch.extend(others.map(|home| (home, client)));
}

pub(crate) fn multi(c: &mut Context<'_>) -> Done {
    let refused = c.session.has_refused_watch;

    c.session.transaction = Some(Box::new(Transaction { refused, ..Transaction::default() }));
    c.reply.ok();
    Ok(())
}

pub(crate) fn discard(c: &mut Context<'_>) -> Done {
    if c.session.transaction.is_none() {
        return Err(CommandError::Text("ERR DISCARD without MULTI"));
    }
    discard_transaction(c.shard, c.session);
    c.reply.ok();
    Ok(())
}

pub(crate) fn watch(c: &mut Context<'_>) -> Done {
    for n in 1..c.args.len() {
        let (key, db) = (c.key(n), c.session.db);
        // A key that has expired by now is watched as the missing one it is. WATCH takes no lock, so
        // it must not remove a key that another client's script still sees.
        if !c.shard.store.pins.contains(key.at.slot) {
            c.shard.store.entry(db, key, c.now);
        }

        // The client's own session lists the keys that it watches on other shards: see
        // `note_watches`.
        let is_new = c.shard.store.watches.watch(c.session.id, db, key);
        if is_new && !c.session.is_remote {
            c.session.watched.push(db, key.bytes.into());
        }
    }
    c.reply.ok();
    Ok(())
}

/// Records the keys of WATCH in the session. The shards that own the keys track their changes.
pub(crate) fn note_watches(session: &mut Session, args: &Args<'_>) {
    let db = session.db;
    let mut known: BTreeSet<(DbId, Box<[u8]>)> = session.watched.take().into_iter().collect();
    for key in args.from(1) {
        pace::lookup();
        known.insert((db, Box::from(key)));
    }

    pace::each(known).for_each(|(db, key)| session.watched.push(db, key));
}

pub(crate) fn unwatch(c: &mut Context<'_>) -> Done {
    unwatch_all(c.shard, c.session);
    c.reply.ok();
    Ok(())
}

pub(crate) fn exec(c: &mut Context<'_>) -> Done {
    let _transaction = base::quota::Transaction::begin();
    let has_hooks = c.shard.has_hooks;
    if has_hooks {
        access::recheck_transaction(c.shard, c.session, c.node, c.now);
    }
    let Some(transaction) = c.session.transaction.take() else {
        return Err(CommandError::Text("ERR EXEC without MULTI"));
    };
    // Evicting a watched key must break the watch, so eviction comes first.
    let may_grow =
        |spec: &CommandSpec| spec.flags.has(Flags::DENYOOM) || spec.group == Group::Scripting;
    let reservation = match transaction.queue.iter().any(|(spec, _)| may_grow(spec)) {
        true => reserve(c.shard, Some(&transaction), c.now),
        false => Some(Reservation::default()),
    };
    c.shard.transaction_has_room = reservation.is_some();
    let mut reservation = reservation.unwrap_or_default();

    // Looking a watched key up removes it if it has expired, which breaks the watch.
    for (db, bytes) in c.session.watched.iter() {
        pace::lookup();
        let key = c.shard.hasher.key(bytes);
        c.shard.store.entry(*db, key, c.now);
    }
    let broken = c.shard.store.watches.is_broken(c.session.id);
    unwatch_all(c.shard, c.session);
    if transaction.refused {
        return Err(CommandError::Text(
            "EXECABORT Transaction discarded because of previous errors.",
        ));
    }
    if broken {
        c.shard.stats.transactions_broken.add(1);
        c.reply.null_array();
        return Ok(());
    }
    // The memory limit is checked once, up front. Nothing is evicted during a transaction.
    let specs = transaction.queue.iter().map(|(spec, _)| *spec);
    if let Some(rejection) = rejection(c.shard, specs, |shard| shard.transaction_has_room) {
        return Err(rejection);
    }
    if transaction.large_value_bytes > 0 {
        reservation.merge(reserve_for_queued_copies(c.shard, c.spec, &transaction)?);
    }

    let mut barrier = WriteBarrier::default();
    c.reply.array(transaction.queue.len());
    for (n, (spec, args)) in transaction.queue.iter().enumerate() {
        if let Some(error) = transaction.denied.get(&n) {
            c.reply.error(error.text().as_bytes());
            continue;
        }

        let args = args.as_args();
        let mark = c.reply.mark();
        if barrier.refuses(&c.shard.scripts, spec, &args) {
            count_error_in_transaction(c.shard, spec, CommandError::NO_ROOM.as_bytes());
            c.reply.error(CommandError::NO_ROOM.as_bytes());
            barrier.note(&c.shard.scripts, spec, &args, c.reply, mark);
            continue;
        }

        c.shard.claim_reserved(&reservation, spec, &args);
        let flow = if has_hooks || c.shard.has_hooks {
            execute_observed(c.shard, c.session, c.node, (spec, &args), c.now, c.reply, true)
        } else {
            execute(c.shard, c.session, c.node, spec, &args, c.now, c.reply, true)
        };
        limit_queued_reply(spec, c.reply, mark);
        barrier.note(&c.shard.scripts, spec, &args, c.reply, mark);

        debug_assert!(!matches!(flow, Flow::Pending(_)), "commands within EXEC complete at once");
        // A later command must not cancel a pending close.
        if let Flow::Close | Flow::Paused = flow
            && !matches!(c.flow, Flow::Close)
        {
            c.flow = flow;
        }
    }

    pace::free(transaction.queue);
    Ok(())
}

/// The EXECABORT error if the shard is unavailable or out of memory for these commands.
pub(crate) fn rejection(
    shard: &mut Shard,
    specs: impl Iterator<Item = &'static CommandSpec> + Clone,
    has_room: impl FnOnce(&mut Shard) -> bool,
) -> Option<CommandError> {
    if shard.availability != Availability::Open
        && let Some(reason) = specs.clone().find_map(|spec| shard.availability.rejection(spec))
    {
        return Some(CommandError::Other(format!(
            "EXECABORT Transaction discarded because of: {reason}"
        )));
    }

    let flags = specs.clone().fold(Flags::NONE, |flags, spec| flags.and(spec.flags));
    let mut adding = specs.filter(|spec| spec.flags.has(Flags::DENYOOM));
    let lacks_room = match flags.has(Flags::DENYOOM) {
        true => !has_room(shard) && !adding.all(|spec| shard.has_room_to_move(spec)),
        false => flags.has(Flags::MAY_GROW) && shard.is_exhausted(),
    };
    if !lacks_room {
        return None;
    }

    shard.stats.refused_out_of_memory.add(1);
    let reason = CommandError::OutOfMemory.text();
    Some(CommandError::Other(format!("EXECABORT Transaction discarded because of: {reason}")))
}

/// Releases the watches, subscriptions and tracking state of a disconnected client.
pub fn leave(shard: &mut Shard, session: &mut Session) {
    discard_transaction(shard, session);
    pubsub::forget_all(shard, session);
    observers::stop_observing(shard, session);
    if shard.tracking.redirect_targets.remove(&session.id).is_some() {
        shard.effects.notices.push(Notice::RedirectTargetGone(session.id));
    }
}
