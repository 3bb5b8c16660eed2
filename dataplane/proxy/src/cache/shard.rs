//! One shard's view of the response cache, and its messages to other shards.
//!
//! Messages between two shards keep their order. Those to the shard itself take a local queue.

use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;

use base::ids::ShardId;
use base::quota;
use base::time::Nanos;

use super::HashedMap;
use super::body::Progress;
use super::claim::{ClaimId, ClaimRequest, DroppedClaims};
use super::home::Home;
use super::invalidation::Invalidation;
use super::object::Object;
use super::reader::Entry;
use super::shared::{ResponseCache, Tables, stripe_of};
use super::url_map::UrlMap;
use crate::error::ProxyError;
use crate::exchange::ExchangeId;
use crate::heavy::{Visit, cost};

/// Number of received messages for which a shard keeps memory after a backlog.
const KEPT_MESSAGES: usize = 1_024;

/// A message between the response caches of two shards.
#[derive(Debug)]
pub struct CacheMessage(Message);

#[derive(Debug)]
pub(super) enum Message {
    /// Reports a cache miss to the shard that owns the URL, which replies with [`Message::Resume`].
    Lookup(Lookup),
    /// Asks the shard that owns a URL to cache a new response, whose body may still be arriving.
    /// After a revalidation, `validated` is the old response whose body the new one reuses.
    Store { object: Arc<Object>, validated: Option<Arc<Object>> },
    /// Tells the shard that owns a URL that the backend fetch with this hash, for which other
    /// requests may be waiting, has ended. The [`Grant`] says how they continue.
    Release(ClaimId, Grant),
    /// Notifies the shard that owns a URL that one of the URL's responses has grown, failed or been
    /// removed.
    Changed(u64),
    /// Asks the shard that owns a URL to remove the URL's responses.
    Invalidate(u64),
    /// Asks a shard to evict responses if it holds more than its share of the cache.
    Evict,
    /// Replaces a shard's references to the responses of a URL.
    Variants { url_hash: u64, version: u64, objects: Vec<Arc<Object>> },
    /// Resumes a request that was waiting for the shard that owns its URL.
    Resume(ExchangeId, Grant),
    /// Notifies a shard that a body which it is reading has grown or ended.
    Progressed(Arc<Progress>),
}

/// A cache miss, as reported to the shard that owns the URL.
#[derive(Debug)]
pub(super) struct Lookup {
    pub(super) url_hash: u64,
    /// The version of the URL's list of cached responses that the sender has searched, by which the
    /// owning shard detects an outdated list.
    pub(super) version: u64,
    /// `None` if the request only asks for the URL's current responses.
    pub(super) claim: Option<ClaimRequest>,
    pub(super) exchange: ExchangeId,
}

/// How a request continues after a cache miss, as decided by the shard that owns its URL.
#[derive(Clone, Debug)]
pub(crate) enum Grant {
    /// The request fetches the response on behalf of all requests for it. On arrival, the grant
    /// becomes a [`super::Claim`].
    Fetch { url_hash: u64, claim: ClaimId },
    /// The request searches the cache again.
    Retry,
    /// The request waited for another request's backend fetch (request collapsing), which returned
    /// this response.
    Response(Arc<Object>),
    /// The request waited for another request's backend fetch, which revalidated this response. It
    /// may be served only if the shard that owns the URL has stored it, since a purge may apply to
    /// its reused body.
    Validated(Arc<Object>),
    /// The request waited for another request's backend fetch, but that response cannot be shared
    /// with other clients.
    Unshared,
    /// The request waited for another request's backend fetch, which failed with this error, or
    /// with a 5xx response if `None`.
    Failed(Option<ProxyError>),
}

/// A shard's references to the responses of one URL. The oldest one comes first.
#[derive(Debug, Default)]
pub(super) struct LocalVariants {
    pub(super) version: u64,
    pub(super) entries: Vec<Rc<Entry>>,
}

/// One shard's bookkeeping for the cached bodies that are still being written: their writers and
/// their readers.
#[derive(Debug, Default)]
pub(super) struct Transfers {
    /// The exchanges that read each incomplete body, by the address of its [`Progress`].
    pub(super) followers: HashedMap<Vec<ExchangeId>>,
    /// Cached bodies that this shard has written to in this event loop iteration.
    pub(super) written: Vec<Arc<Progress>>,
    /// Incomplete bodies that have new data for their readers on this shard.
    pub(super) readable: Vec<Arc<Progress>>,
    /// The number of cache fills: backend requests without a client, whose responses are being
    /// written into the cache.
    pub(super) fills: usize,
    /// Cache fills (exchanges without a client) that each event loop iteration checks, since they
    /// may have to end or pause.
    pub(super) watched: Vec<ExchangeId>,
    pub(super) next_poll: Option<Nanos>,
}

/// The per-shard state of the response cache.
#[derive(Debug)]
pub struct ShardCache {
    pub(super) shared: Arc<ResponseCache>,
    pub(super) id: ShardId,
    pub(super) shards: u16,
    seed: u64,
    pub(super) home: Home,
    pub(super) is_evicting: bool,
    pub(super) local: UrlMap<LocalVariants>,
    inbox: VecDeque<Message>,
    /// The messages of other shards, with their senders.
    received: VecDeque<(ShardId, Message)>,
    outbox: VecDeque<(ShardId, Message)>,
    pub(super) resumed: VecDeque<(ExchangeId, Grant)>,
    pub(super) dropped_claims: DroppedClaims,
    pub(super) transfers: Transfers,
    /// Scratch buffer for a request's `Vary` header values, or for a URL.
    pub(super) variant: Vec<u8>,
    #[expect(clippy::vec_box, reason = "exchanges hold the boxes, which are reused")]
    pub(super) spare: Vec<Box<Invalidation>>,
}

impl ShardCache {
    /// Creates the response cache state of shard `id`, one of `shards`.
    pub fn new(shared: Arc<ResponseCache>, id: ShardId, shards: u16, seed: u64) -> Self {
        let (local, inbox, outbox, resumed, transfers, variant, spare) = Default::default();
        let home = Home::new(shared.purges.subscribe());
        Self {
            shared,
            id,
            shards,
            seed,
            home,
            is_evicting: false,
            local,
            inbox,
            received: VecDeque::new(),
            outbox,
            resumed,
            dropped_claims: DroppedClaims::default(),
            transfers,
            variant,
            spare,
        }
    }

    /// The number of the node's shards.
    pub(crate) fn shard_count(&self) -> u16 {
        self.shards
    }

    #[inline]
    pub(super) fn tables(&self) -> &Tables {
        self.shared.tables(self.seed)
    }

    pub(super) fn post(&mut self, to: ShardId, message: Message) {
        if to == self.id {
            self.inbox.push_back(message);
        } else {
            self.outbox.push_back((to, message));
        }
    }

    /// Sends a message to the shard that owns a URL. A message to the current shard is handled
    /// immediately.
    pub(super) fn tell_home(&mut self, url_hash: u64, message: Message) {
        self.post(ShardId((stripe_of(url_hash) % usize::from(self.shards)) as u16), message);
        self.handle_own_messages();
    }

    /// Notifies the shard that owns a URL that one of the URL's responses has changed in size or
    /// state.
    pub(crate) fn report_change(&mut self, url_hash: u64) {
        self.tell_home(url_hash, Message::Changed(url_hash));
    }

    /// The next message for another shard.
    #[inline]
    pub(crate) fn next_message(&mut self) -> Option<(ShardId, CacheMessage)> {
        self.outbox.pop_front().map(|(to, message)| (to, CacheMessage(message)))
    }

    /// Queues a message from another shard for the proxy's next turn.
    pub fn receive(&mut self, from: ShardId, CacheMessage(message): CacheMessage) {
        self.received.push_back((from, message));
    }

    /// Handles the messages of other shards until the quota is used up. During a purge, several
    /// shards can remove responses faster than one frees its references to them.
    pub(super) fn handle_received(&mut self) {
        let mut visit = Visit::of_queue();
        while let Some((from, message)) = self.received.pop_front() {
            self.handle(from, message);
            self.handle_own_messages();

            quota::spend(cost::CACHE_MESSAGE_NS);
            if visit.is_over() {
                break;
            }
        }

        if self.received.is_empty() {
            self.received.shrink_to(KEPT_MESSAGES);
        }
    }

    pub(super) fn handle_own_messages(&mut self) {
        while let Some(message) = self.inbox.pop_front() {
            self.handle(self.id, message);
        }
    }

    fn handle(&mut self, from: ShardId, message: Message) {
        match message {
            Message::Lookup(lookup) => self.answer_or_defer(from, lookup),
            Message::Store { object, validated } => {
                let url_hash = object.url_hash;
                self.home_store(from, object, validated.as_deref());
                self.store_arrived(url_hash);
            }
            Message::Release(claim, grant) => self.home_release(claim, &grant),
            Message::Changed(url_hash) => {
                self.settle(url_hash, false);
                self.make_room();
            }
            Message::Invalidate(url_hash) => self.home_invalidate(url_hash),
            Message::Evict => self.is_evicting = true,
            Message::Variants { url_hash, version, objects } => {
                self.replace(url_hash, version, objects)
            }
            Message::Resume(exchange, grant) => self.resumed.push_back((exchange, grant)),
            Message::Progressed(progress) => self.transfers.readable.push(progress),
        }
    }

    fn replace(&mut self, url_hash: u64, version: u64, objects: Vec<Arc<Object>>) {
        let old = self.local.remove(url_hash).map(|it| it.entries).unwrap_or_default();
        let entry = |object: Arc<Object>| {
            let known = old.iter().find(|entry| Arc::ptr_eq(&entry.object, &object));
            known.cloned().unwrap_or_else(|| Entry::new(object))
        };
        if !objects.is_empty() {
            let entries = objects.into_iter().map(entry).collect();
            *self.local.get_or_default(url_hash) = LocalVariants { version, entries };
        }
    }

    /// Whether a control thread has queued a new cache purge. This must be polled, since a purge
    /// wakes the shard without an I/O event.
    #[inline]
    pub fn has_new_purge(&self) -> bool {
        self.home.purges.has_next()
    }

    /// Whether the cache has work that can proceed without an I/O event.
    #[inline]
    pub(crate) fn is_busy(&self) -> bool {
        !self.resumed.is_empty()
            || !self.received.is_empty()
            || !self.dropped_claims.is_empty()
            || !self.transfers.written.is_empty()
            || !self.transfers.readable.is_empty()
            || self.is_evicting
            || self.is_purging()
            || self.has_new_purge()
    }

    /// When to check next whether the readers of paused cache fills (backend responses being
    /// written into the cache) have caught up.
    pub(crate) fn next_poll(&self) -> Option<Nanos> {
        self.transfers.next_poll
    }
}

#[cfg(test)]
mod tests {
    use base::quota::{Clock, Quota};

    use super::*;

    #[test]
    fn a_backlog_of_messages_is_handled_in_order_over_several_turns() {
        const MESSAGES: u32 = 10_000;
        const MAX_PER_TURN: usize = 1_000;

        let mut cache = ShardCache::new(Arc::default(), ShardId(0), 2, 1);
        for index in 0..MESSAGES {
            let exchange = ExchangeId { index, generation: 0 };
            cache.receive(ShardId(1), CacheMessage(Message::Resume(exchange, Grant::Retry)));
        }

        let turn_quota = Quota { time: Quota::DEFAULT_TIME, clock: Clock::Estimates };
        let mut handled = Vec::new();
        while cache.is_busy() {
            quota::with_quota(turn_quota, || cache.handle_received());

            assert!((1..=MAX_PER_TURN).contains(&cache.resumed.len()));
            handled.extend(cache.resumed.drain(..).map(|(exchange, _)| exchange.index));
        }

        assert!(handled.into_iter().eq(0..MESSAGES));
    }
}
