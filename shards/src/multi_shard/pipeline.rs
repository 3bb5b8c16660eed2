//! Pipelined requests of one connection at several shards, done in their order as one operation.
//!
//! A pipeline of writes would otherwise wait for one home after the other, since nobody may see
//! a later write and not an earlier one. Under locks nobody sees any of them before all are done,
//! and each home does its own in one go. Owns the order of their replies; each request is admitted,
//! counted and answered by its home as if it had come alone.

#![forbid(unsafe_code)]

use crate::command::{Args, CommandSpec, Flags, NodeApi, Shard, dispatch, resolve};
use crate::ids::{DbId, ShardId, SlotId};
use crate::partition::Partition;
use crate::reply::{Protocol, Reply};
use crate::session::Session;
use crate::slot::slot_of;
use crate::store::{EntryHint, KeyHash};
use crate::time::Now;

use super::request_list::{ListedRequest, RequestList};
use super::split::Parts;
use super::sub_command::{SubCommand, SubReply, Work, missing_reply};

/// Requests whose memory is asked for together.
const CHUNK: usize = 32;

/// See the module's text.
#[derive(Debug, Default)]
pub struct Pipeline {
    homes: Vec<(ShardId, RequestList)>,
    /// Of each request: which of the homes does it, and whether it is silent.
    order: Vec<(u16, bool)>,
    /// Of all keys.
    slots: Vec<SlotId>,
    first: Option<&'static CommandSpec>,
    writes: bool,
    /// Requests that each home is likely to get.
    for_each_home: usize,
    /// All replies in the order of the requests, once they are there.
    merged: Option<Reply>,
    /// Lists for further homes.
    spare: Vec<RequestList>,
}

impl Pipeline {
    /// Makes room for so many short requests, spread over all shards.
    pub fn reserve(&mut self, requests: usize, partition: Partition) {
        self.order.reserve(requests);
        self.slots.reserve(requests);
        self.for_each_home = 1 + requests * 3 / 2 / usize::from(partition.shards());
    }

    /// Empties it, to be used again with the memory that it has.
    pub fn clear(&mut self) {
        let lists = std::mem::take(&mut self.homes).into_iter().map(|(_, list)| list);
        self.spare.extend(lists.filter_map(RequestList::emptied));
        self.order.clear();
        self.slots.clear();
        (self.first, self.writes, self.merged) = (None, false, None);
    }

    /// Adds a request, all of whose keys are at `home`. `first` is its first key, if that has been
    /// hashed; `silent` that no reply is wanted (CLIENT REPLY).
    pub fn push(
        &mut self,
        home: ShardId,
        spec: &'static CommandSpec,
        args: &Args<'_>,
        first: Option<KeyHash>,
        silent: bool,
    ) {
        let keys = resolve(spec, args).keys;
        match first {
            Some(at) if keys.is_single() => self.slots.push(at.slot),
            _ => self.slots.extend(keys.of(args).map(|n| slot_of(args.at(n)))),
        }
        let known = self.homes.iter().position(|(known, _)| *known == home);
        let part = known.unwrap_or_else(|| {
            let mut list = self.spare.pop().unwrap_or_default();
            list.reserve(self.for_each_home);
            self.homes.push((home, list));
            self.homes.len() - 1
        });
        self.homes[part].1.push(spec, args, first);
        self.order.push((part as u16, silent));
        self.first.get_or_insert(spec);
        self.writes |= spec.flags.has(Flags::WRITE);
    }

    /// Requests.
    pub fn len(&self) -> usize {
        self.order.len()
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    /// Requests that want a reply.
    pub(super) fn replies(&self) -> usize {
        self.order.iter().filter(|(_, silent)| !silent).count()
    }

    /// Shards that have something to do.
    pub fn homes(&self) -> usize {
        self.homes.len()
    }

    /// The first request's command.
    pub(super) fn first(&self) -> Option<&'static CommandSpec> {
        self.first
    }

    /// The slots of all keys, in any order.
    pub(super) fn take_slots(&mut self) -> Vec<SlotId> {
        std::mem::take(&mut self.slots)
    }

    /// Whether any of them may change something.
    pub(super) fn may_change(&self) -> bool {
        self.writes
    }

    /// What each home is to do.
    pub(super) fn start(&mut self, db: DbId) -> Parts {
        let part = |(home, mut requests): (ShardId, RequestList)| {
            requests.reserve_replies();
            (home, SubCommand::new(db, Work::Pipeline(requests)))
        };
        std::mem::take(&mut self.homes).into_iter().map(part).collect()
    }

    /// All homes have answered, in the order of their parts.
    pub(super) fn merge(&mut self, answers: Vec<SubReply>, protocol: Protocol) {
        let mut homes: Vec<Replies> = answers.into_iter().map(Replies::new).collect();
        let mut merged = Reply::new(protocol);
        merged.bytes.reserve(homes.iter().map(|home| home.list.replies.len()).sum());
        for (part, silent) in &self.order {
            homes[usize::from(*part)].next_into((!silent).then_some(&mut merged));
        }
        self.spare.extend(homes.into_iter().filter_map(|home| home.list.emptied()));
        self.merged = Some(merged);
    }

    /// All replies in the order of the requests; none before all homes have answered.
    pub(super) fn take_merged(&mut self) -> Option<Reply> {
        self.merged.take()
    }
}

/// What one home has answered.
struct Replies {
    /// Has the replies' bytes, and where each ends.
    list: RequestList,
    blobs: std::iter::Peekable<std::vec::IntoIter<(usize, crate::store::Blob)>>,
    /// How many have been taken, and where the next one starts.
    taken: usize,
    start: usize,
}

impl Replies {
    fn new(answer: SubReply) -> Self {
        let (reply, mut list) = match answer {
            SubReply::Pipeline(reply, list) => (reply, list),
            // Each of its requests is answered by an error then.
            _ => (Reply::default(), RequestList::default()),
        };
        list.replies = reply.bytes;
        Self { list, blobs: reply.blobs.into_iter().peekable(), taken: 0, start: 0 }
    }

    /// Puts the next reply behind what is there, or drops it.
    fn next_into(&mut self, mut merged: Option<&mut Reply>) {
        let Some(&end) = self.list.ends.get(self.taken) else {
            if let Some(merged) = merged {
                merged.append(missing_reply(merged.protocol));
            }
            return;
        };
        let (start, offset) = (self.start, merged.as_ref().map_or(0, |merged| merged.bytes.len()));
        while let Some((at, blob)) = self.blobs.next_if(|(at, _)| *at < end) {
            if let Some(merged) = &mut merged {
                merged.blobs.push((at - start + offset, blob));
            }
        }
        if let Some(merged) = merged {
            merged.bytes.extend_from_slice(&self.list.replies[start..end]);
        }
        (self.taken, self.start) = (self.taken + 1, end);
    }
}

/// One home's requests, one after the other.
pub(super) fn execute(
    mut requests: RequestList,
    shard: &mut Shard,
    session: &mut Session,
    node: &mut dyn NodeApi,
    now: Now,
) -> SubReply {
    let mut reply = Reply::new(session.protocol);
    reply.bytes = std::mem::take(&mut requests.replies);
    let mut ends = std::mem::take(&mut requests.ends);
    let mut hints = [EntryHint::default(); CHUNK];
    for n in 0..requests.len() {
        if n % CHUNK == 0 {
            prefetch(&requests, n, shard, session.db, &mut hints);
        }
        let ListedRequest { spec, first, mut args } = requests.get(n);
        if let Some(at) = first {
            args = args.with_key(spec.keys.first as u32, at, hints[n % CHUNK]);
        }
        // What has keys takes no steps and closes no connection.
        dispatch(shard, session, node, Some(spec), &args, now, &mut reply);
        if shard.effects.blocked.take().is_some() {
            // Only CL.THROTTLE gets here, if its limit has changed since the pipeline was formed.
            reply.error(b"TRYAGAIN The rate limit has just been changed");
        }
        ends.push(reply.bytes.len());
    }
    requests.forget_blobs();
    requests.ends = ends;
    SubReply::Pipeline(reply, requests)
}

/// The memory of all keys is on its way before that of the first is used.
fn prefetch(
    requests: &RequestList,
    from: usize,
    shard: &Shard,
    db: DbId,
    hints: &mut [EntryHint; CHUNK],
) {
    let keys = || requests.keys(from..requests.len().min(from + CHUNK));
    keys().flatten().for_each(|at| shard.store.prefetch_head(db, at));
    keys().flatten().for_each(|at| shard.store.prefetch_line(db, at));
    for (first, hint) in keys().zip(hints) {
        *hint = first.map_or(EntryHint::default(), |at| shard.store.prefetch_entry(db, at));
    }
}
