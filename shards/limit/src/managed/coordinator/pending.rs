//! The operations that a shard has forwarded, until their responses arrive.
//!
//! Request IDs are consecutive, so a ring finds a request without a search or an allocation.
//!
//! ```text
//! request ID   [number 54 | shard 10]
//! ```

use std::collections::VecDeque;

use base::ids::ShardId;
use base::partition::MAX_SHARDS;
use base::time::Nanos;

use crate::managed::mail::Peer;
use crate::managed::protocol::Operation;

/// The difference between consecutive request IDs of one shard.
const ID_STEP: u64 = MAX_SHARDS as u64;
const _: () = assert!(ID_STEP.is_power_of_two(), "an ID keeps its shard when it wraps");
/// Maximum number of buffers for bucket names that are kept for later requests.
const MAX_SPARE_NAMES: usize = 4_096;

/// The shard that has sent the request with this ID.
pub(in crate::managed) fn shard_of_request(id: u64) -> ShardId {
    ShardId((id % ID_STEP) as u16)
}

#[derive(Debug)]
pub(super) struct Request<T> {
    pub(super) tag: T,
    pub(super) name: Vec<u8>,
    pub(super) operation: Operation,
    pub(super) to: Peer,
    pub(super) sent: Nanos,
}

/// Requests in the order of their IDs. The first entry is never `None`.
#[derive(Debug)]
struct Ring<T> {
    first_id: u64,
    entries: VecDeque<Option<Request<T>>>,
}

impl<T> Ring<T> {
    fn id_at(&self, index: usize) -> u64 {
        self.first_id.wrapping_add(index as u64 * ID_STEP)
    }

    fn push(&mut self, request: Option<Request<T>>) -> u64 {
        let id = self.id_at(self.entries.len());
        self.entries.push_back(request);
        self.trim();
        id
    }

    fn take(&mut self, id: u64) -> Option<Request<T>> {
        let index = usize::try_from(id.wrapping_sub(self.first_id) / ID_STEP).ok()?;
        let request = self.entries.get_mut(index)?.take();
        self.trim();
        request
    }

    fn trim(&mut self) {
        while self.entries.front().is_some_and(Option::is_none) {
            self.entries.pop_front();
            self.first_id = self.id_at(1);
        }
    }
}

/// Only requests to other nodes time out. Each other peer has its own ring, so that a stalled one
/// does not keep the entries of the others.
#[derive(Debug)]
pub(super) struct Forwarded<T> {
    members: Ring<T>,
    shards: Vec<Ring<T>>,
    delegate: Ring<T>,
    spare_names: Vec<Vec<u8>>,
}

impl<T> Forwarded<T> {
    pub(super) fn new(shard: ShardId, shards: u16, first_number: u64) -> Self {
        // The ID 0 asks for no response.
        let first_id = first_number.wrapping_mul(ID_STEP).max(ID_STEP) + u64::from(shard.0);
        let ring = || Ring { first_id, entries: VecDeque::new() };
        let shards = (0..shards).map(|_| ring()).collect();
        Self { members: ring(), shards, delegate: ring(), spare_names: Vec::new() }
    }

    fn ring(&mut self, peer: Peer) -> &mut Ring<T> {
        match peer {
            Peer::Member(_) | Peer::Guest(_) | Peer::Cluster(_) | Peer::Caller => &mut self.members,
            Peer::Shard(shard) => &mut self.shards[usize::from(shard.0)],
            Peer::Delegate => &mut self.delegate,
        }
    }

    pub(super) fn copy_name(&mut self, name: &[u8]) -> Vec<u8> {
        let mut copy = self.spare_names.pop().unwrap_or_default();
        copy.clear();
        copy.extend_from_slice(name);
        copy
    }

    pub(super) fn recycle_name(&mut self, name: Vec<u8>) {
        if self.spare_names.len() < MAX_SPARE_NAMES {
            self.spare_names.push(name);
        }
    }

    /// Adds a request, and returns its ID.
    pub(super) fn insert(&mut self, request: Request<T>) -> u64 {
        self.ring(request.to).push(Some(request))
    }

    /// Returns an ID for a request to other nodes that is tracked elsewhere.
    pub(super) fn reserve_id(&mut self) -> u64 {
        self.members.push(None)
    }

    /// Removes the request that a response of `from` belongs to.
    pub(super) fn take(&mut self, from: Peer, id: u64) -> Option<Request<T>> {
        self.ring(from).take(id)
    }

    /// Removes the oldest request to another node, if it was sent before `time`.
    pub(super) fn take_expired(&mut self, time: Nanos) -> Option<(u64, Request<T>)> {
        let id = self.members.first_id;
        self.members.entries.front()?.as_ref().filter(|request| request.sent < time)?;
        Some((id, self.members.take(id)?))
    }

    /// Removes the requests to the nodes that match `is_selected`.
    pub(super) fn take_remote(
        &mut self,
        is_selected: impl Fn(Peer) -> bool,
    ) -> Vec<(u64, Request<T>)> {
        let (indexes, ring) = (0..self.members.entries.len(), &mut self.members);
        let take = |index| {
            Some((ring.id_at(index), ring.entries[index].take_if(|it| is_selected(it.to))?))
        };
        let taken = indexes.filter_map(take).collect();
        self.members.trim();
        taken
    }

    /// Whether another node has yet to respond.
    pub(super) fn has_remote(&self) -> bool {
        !self.members.entries.is_empty()
    }

    /// Whether another node or shard has yet to respond.
    pub(super) fn has_requests(&self) -> bool {
        self.has_remote() || self.shards.iter().any(|ring| !ring.entries.is_empty())
    }
}
