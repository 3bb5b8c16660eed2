//! The batches that a node's shards and its limit service send to each other.
//!
//! Operations travel as the frames of [`Message`], also between shards, so the service only has to
//! copy bytes. A [`Mail`] keeps its buffers when it is cleared, and is used again.

use std::sync::Arc;

use base::ids::ShardId;
use base::link::MemberId;
use base::time::Nanos;

use super::partners::SharedConfig;
use super::protocol::Message;
use super::view::View;

/// Capacity above which a cleared buffer is freed.
const MAX_KEPT_BYTES: usize = 64 << 10;

/// The hash of a RemoteCluster's name.
pub(super) type ClusterId = u64;

/// The other end of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Peer {
    /// Another member of the cluster.
    Member(MemberId),
    /// The old process of an upgrade, by the number of the link that it has dialed.
    Guest(u64),
    /// Another shard of this node.
    Shard(ShardId),
    /// The node that decides a sidecar's cluster limits.
    Delegate,
    /// A cluster that this node calls about shared limits, by the hash of its name.
    Cluster(ClusterId),
    /// A cluster that has called this node.
    Caller,
}

impl Peer {
    pub(super) fn member(self) -> Option<MemberId> {
        if let Self::Member(member) = self { Some(member) } else { None }
    }
}

/// A step that the limit service awaits from every shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Barrier {
    /// Apply all earlier orders.
    Sync,
    /// Hold new operations until the process is a guest, and wait for those in flight.
    Pause,
    /// Save and copy the changed buckets.
    Save,
    /// Like [`Barrier::Save`], but also save the durable buckets that have not changed.
    SaveAll,
}

/// An instruction of the limit service to a shard.
#[derive(Clone, Debug)]
pub(super) enum Order {
    /// The members of the cluster, or their health, have changed.
    View(Arc<View>),
    /// Respond with [`Notice::Alive`].
    Probe,
    /// Carry out this step, and respond with [`Notice::Reached`].
    Reach(Barrier),
    /// The name, state and age of a bucket that the old process of an upgrade has saved.
    Inherit(Box<[u8]>, Box<[u8]>, Nanos),
    /// Tokens that the old process of an upgrade has admitted while this one was already serving.
    Charge(Box<[u8]>, u32),
}

/// A shard's notification to the limit service.
#[derive(Clone, Debug)]
pub(super) enum Notice {
    /// The limits that are shared with other clusters have changed.
    Shared(Arc<SharedConfig>),
    /// Whether the shard needs the other members of the cluster.
    Sharing(bool),
    /// The shard has read its mail up to an [`Order::Probe`].
    Alive,
    /// The shard has carried out this step.
    Reached(Barrier),
}

#[derive(Debug)]
pub(super) struct Stream {
    pub(super) peer: Peer,
    pub(super) frames: Vec<u8>,
    /// Bytes of `frames` that the receiver has handled.
    pub(super) read: usize,
}

/// Everything that one thread has for another. The receiver handles the frames first.
#[derive(Debug, Default)]
pub struct Mail {
    /// Frames by their sender, or by their destination in mail for the limit service.
    pub(super) streams: Vec<Stream>,
    pub(super) orders: Vec<Order>,
    pub(super) notices: Vec<Notice>,
    /// Encoded records for the quota file.
    pub records: Vec<u8>,
}

impl Mail {
    /// The buffer for the frames from or to `peer`.
    pub(super) fn frames_of(&mut self, peer: Peer) -> &mut Vec<u8> {
        // Streams are filled from the front, so no stream in use follows an empty one.
        let found = self.streams.iter().position(|it| it.peer == peer || it.frames.is_empty());
        let index = found.unwrap_or_else(|| {
            self.streams.push(Stream { peer, frames: Vec::new(), read: 0 });
            self.streams.len() - 1
        });
        let stream = &mut self.streams[index];
        stream.peer = peer;
        &mut stream.frames
    }

    /// The frames from or to each peer.
    pub fn streams(&self) -> impl Iterator<Item = (Peer, &[u8])> {
        self.streams.iter().filter(|it| !it.frames.is_empty()).map(|it| (it.peer, &it.frames[..]))
    }

    /// Empties the mail for its next use.
    pub fn clear(&mut self) {
        for stream in &mut self.streams {
            reset(&mut stream.frames);
            stream.read = 0;
        }
        reset(&mut self.orders);
        reset(&mut self.records);
        self.notices.clear();
    }
}

fn reset<T>(buffer: &mut Vec<T>) {
    buffer.clear();
    buffer.shrink_to(MAX_KEPT_BYTES / size_of::<T>());
}

/// The unsent mail of one thread. Addresses are the numbers of the shards, followed by the limit
/// service.
#[derive(Debug)]
pub struct Outbox {
    unsent: Vec<Option<Box<Mail>>>,
    /// An empty mail for each address, if the receiver has returned one.
    spare: Vec<Option<Box<Mail>>>,
    /// The addresses that have unsent mail.
    addresses: Vec<usize>,
}

impl Outbox {
    pub(super) fn new(shards: u16) -> Self {
        let none = || (0..=shards).map(|_| None).collect();
        Self { unsent: none(), spare: none(), addresses: Vec::new() }
    }

    fn mail(&mut self, address: usize) -> &mut Mail {
        self.unsent[address].get_or_insert_with(|| {
            self.addresses.push(address);
            self.spare[address].take().unwrap_or_default()
        })
    }

    pub(super) fn for_shard(&mut self, shard: ShardId) -> &mut Mail {
        self.mail(shard.0.into())
    }

    /// The unsent mail for the limit service.
    pub fn for_service(&mut self) -> &mut Mail {
        self.mail(self.unsent.len() - 1)
    }

    /// Queues a message of the shard `from`.
    pub(super) fn send(&mut self, from: ShardId, to: Peer, message: Message<'_>) {
        message.encode(match to {
            Peer::Shard(shard) => self.for_shard(shard).frames_of(Peer::Shard(from)),
            _ => self.for_service().frames_of(to),
        });
    }

    /// Whether all mail has been sent.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.addresses.is_empty()
    }

    /// Passes each mail with its address to `send`, which returns an empty mail for the next time
    /// if it has one. A mail that it returns as an error stays, and grows.
    pub fn flush(
        &mut self,
        mut send: impl FnMut(usize, Box<Mail>) -> Result<Option<Box<Mail>>, Box<Mail>>,
    ) {
        self.addresses.retain(|&address| {
            match self.unsent[address].take().map(|mail| send(address, mail)) {
                Some(Ok(spare)) => self.spare[address] = spare,
                Some(Err(mail)) => self.unsent[address] = Some(mail),
                None => {}
            }
            self.unsent[address].is_some()
        });
    }
}
