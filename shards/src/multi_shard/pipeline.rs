//! Runs a connection's pipelined requests for several shards as one locked operation.
//!
//! No client may see a later write of a pipeline without an earlier one, so without locks the
//! shards would have to run the writes one after the other. Under locks no write is visible until
//! all are done, so the shards run their requests in parallel. Each request is still admitted,
//! counted and answered individually.

#![forbid(unsafe_code)]

use crate::command::{Args, CommandSpec, Flags, Group, NodeApi, Shard, dispatch, resolve};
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

/// Number of requests whose keys are prefetched together.
const CHUNK: usize = 32;

/// One connection's requests, grouped by the shard that owns their keys, and the order of their
/// replies.
#[derive(Debug, Default)]
pub struct Pipeline {
    homes: Vec<(ShardId, RequestList)>,
    /// Per request: the index of its shard in `homes`, and whether its reply is suppressed.
    order: Vec<(u16, bool)>,
    /// The hash slots of the keys of all requests in the pipeline.
    slots: Vec<SlotId>,
    first: Option<&'static CommandSpec>,
    writes: bool,
    has_buckets: bool,
    /// Expected number of requests per shard, for preallocating buffers.
    for_each_home: usize,
    /// The replies in request order, once all shards have replied.
    merged: Option<Reply>,
    /// Empty per-shard request lists, kept to reuse their buffers.
    spare: Vec<RequestList>,
}

impl Pipeline {
    /// Reserves room for `requests` short requests, spread over all shards.
    pub fn reserve(&mut self, requests: usize, partition: Partition) {
        self.order.reserve(requests);
        self.slots.reserve(requests);
        self.for_each_home = 1 + requests * 3 / 2 / usize::from(partition.key_shards());
    }

    /// Clears the pipeline and keeps its buffers.
    pub fn clear(&mut self) {
        let lists = std::mem::take(&mut self.homes).into_iter().map(|(_, list)| list);
        self.spare.extend(lists.filter_map(RequestList::emptied));
        self.order.clear();
        self.slots.clear();
        (self.first, self.writes, self.has_buckets, self.merged) = (None, false, false, None);
    }

    /// Adds a request whose keys all belong to the shard `home`. `first` is the hash of its first
    /// key, if known. `silent` suppresses its reply (CLIENT REPLY).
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
        self.has_buckets |= spec.group == Group::Limits;
    }

    /// Whether any request in the pipeline uses a rate limit bucket, as CL.THROTTLE does.
    pub(super) fn has_buckets(&self) -> bool {
        self.has_buckets
    }

    /// Number of requests.
    pub fn len(&self) -> usize {
        self.order.len()
    }

    /// Whether there are no requests.
    pub fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    /// Number of requests that expect a reply.
    pub(super) fn replies(&self) -> usize {
        self.order.iter().filter(|(_, silent)| !silent).count()
    }

    /// Number of shards with requests.
    pub fn homes(&self) -> usize {
        self.homes.len()
    }

    /// The first request's command.
    pub(super) fn first(&self) -> Option<&'static CommandSpec> {
        self.first
    }

    /// Takes the hash slots of all keys in the pipeline, in no particular order.
    pub(super) fn take_slots(&mut self) -> Vec<SlotId> {
        std::mem::take(&mut self.slots)
    }

    /// Whether any request is a write.
    pub(super) fn may_change(&self) -> bool {
        self.writes
    }

    /// Builds one sub-command per shard.
    pub(super) fn start(&mut self, db: DbId) -> Parts {
        let part = |(home, mut requests): (ShardId, RequestList)| {
            requests.reserve_replies();
            (home, SubCommand::new(db, Work::Pipeline(requests)))
        };
        std::mem::take(&mut self.homes).into_iter().map(part).collect()
    }

    /// Merges the shards' replies, given in the order of their sub-commands, into request order.
    pub(super) fn merge(&mut self, replies: Vec<SubReply>, protocol: Protocol) {
        let mut homes: Vec<Replies> = replies.into_iter().map(Replies::new).collect();
        let mut merged = Reply::new(protocol);
        merged.bytes.reserve(homes.iter().map(|home| home.list.replies.len()).sum());
        for (part, silent) in &self.order {
            homes[usize::from(*part)].next_into((!silent).then_some(&mut merged));
        }
        self.spare.extend(homes.into_iter().filter_map(|home| home.list.emptied()));
        self.merged = Some(merged);
    }

    /// Takes the merged replies. `None` until all shards have replied.
    pub(super) fn take_merged(&mut self) -> Option<Reply> {
        self.merged.take()
    }
}

/// A cursor over one shard's replies.
struct Replies {
    /// Holds the encoded replies and their end offsets.
    list: RequestList,
    blobs: std::iter::Peekable<std::vec::IntoIter<(usize, crate::store::Blob)>>,
    /// Number of replies consumed so far.
    taken: usize,
    start: usize,
}

impl Replies {
    fn new(sub_reply: SubReply) -> Self {
        let (reply, mut list) = match sub_reply {
            SubReply::Pipeline(reply, list) => (reply, list),
            // Each of this shard's requests then gets an error.
            _ => (Reply::default(), RequestList::default()),
        };
        list.replies = reply.bytes;
        Self { list, blobs: reply.blobs.into_iter().peekable(), taken: 0, start: 0 }
    }

    /// Appends the next reply to `merged`, or skips it if that is `None`.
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

/// Executes one shard's share of a pipeline, in order.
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
        // Commands with keys are never incremental and never close the connection.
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

/// Prefetches into the CPU cache the first key of each of up to `CHUNK` pipelined requests,
/// starting at index `from`.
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
