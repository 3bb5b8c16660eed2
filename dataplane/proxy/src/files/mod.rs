//! A shard's access to static files: a cache of recent lookups in front of its file threads.
//!
//! The shard itself never waits for a disk. It reuses a lookup whose [`probes`] hold, and opens a
//! [`known`] file if the kernel has it cached. Any other request waits for a thread, and is resumed
//! with the [`Completion`].

mod asset;
mod beneath;
mod bounded_map;
mod changes;
mod compressed;
mod followers;
mod known;
mod links;
mod media_types;
mod open;
mod open_file;
mod page_cache;
mod probes;
mod search;
#[cfg(test)]
mod tests;
mod workers;

use std::collections::HashMap;
use std::hash::BuildHasher;
use std::sync::Arc;

use base::time::{Nanos, Now};
use driver::Driver;

pub(super) use asset::{Asset, Content, Representation};
pub(super) use compressed::Recording;
pub(super) use media_types::{UNKNOWN_TYPE, media_type};
pub(super) use open::{Root, extension, read_page};
pub(super) use open_file::OpenFile;

use super::error::ProxyError;
use super::exchange::ExchangeId;
use super::filter::compression::AcceptEncoding;
use super::views::ClientRequest;
use compressed::CompressedFiles;
use followers::{Followers, LateFollowers};
use known::KnownFiles;
use open::MAX_MEMORY_BYTES;
use open_file::Version;
use probes::{Probes, Reuse};
use search::SearchResult;
use workers::{Done, Job, LookupRequest, Workers};

/// How long a static file lookup is cached, and so how long a change that its probes miss can go unnoticed.
const VALIDITY: Nanos = Nanos(200 * Nanos::MILLISECOND.0);
/// How long new requests may join a running lookup. Together with `MAX_POLICY_AGE`, it must not
/// exceed [`VALIDITY`].
const SHARING_INTERVAL: Nanos = Nanos(VALIDITY.0 / 2);
/// A known file is cached with its content if it is requested twice within this time.
const HOT_INTERVAL: Nanos = Nanos(VALIDITY.0 / 4);
/// Maximum number of recent lookups. Further files are opened for each request.
const MAX_ENTRIES: usize = 4_096;
const MAX_CACHED_BYTES: usize = 32 << 20;
/// Maximum memory of a shard. Known files and compressed copies may each have a third, and recent
/// lookups use the rest.
const MAX_SHARD_BYTES: u64 = 96 << 20;
/// Maximum number of queued lookups and their followers. Further requests get 503.
const MAX_QUEUED_JOBS: usize = 16_384;
/// Divisor of the node's file descriptor limit that gives the maximum number of large static files
/// that a shard keeps open.
const DESCRIPTORS_PER_FILE: u64 = 16;
/// Divisor of the maximum number of open files that gives how many are opened before the unused ones
/// are closed.
const CLOSING_DIVISOR: usize = 8;

/// The memory for static files of each of `shards`, if together they may have `node_bytes`.
pub fn static_file_share(node_bytes: u64, shards: usize) -> u64 {
    (node_bytes / shards.max(1) as u64).min(MAX_SHARD_BYTES)
}

/// The result of looking up a path below a StaticFiles root.
#[derive(Clone, Debug)]
pub(super) enum Lookup {
    File(Arc<Asset>),
    /// A directory without an index file.
    Directory,
    Missing,
    /// A path that is never served. Unlike for a missing file, the fallback file is not served in
    /// its place.
    Hidden,
    Failed(ProxyError),
}

/// The request for which a file is looked up.
#[derive(Clone, Copy, Debug)]
pub(super) struct Requester {
    exchange: ExchangeId,
    now: Now,
    /// Whether a backend has responded to the request. It may just have written the file, so the
    /// request gets a lookup of its own.
    follows_response: bool,
    /// Decides which precompressed sibling the request gets. No other one is checked for it.
    accepted: AcceptEncoding,
}

/// The result of a file thread's job, delivered to the waiting exchange.
pub(super) enum Completion {
    Lookup(Lookup),
    Read(Result<Vec<u8>, ProxyError>),
}

/// The file cache and the file threads of one shard.
#[derive(Debug)]
pub(super) struct Files {
    cache: HashMap<Box<[u8]>, Entry>,
    cached_bytes: usize,
    max_bytes: usize,
    known: KnownFiles,
    pub(super) compressed: CompressedFiles,
    /// All open files, shared with responses. Holding this reference ensures that a file thread
    /// closes them, not the shard.
    open: HashMap<Version, Arc<OpenFile>>,
    max_open: usize,
    /// Number of files that have been opened since the unused ones were last closed.
    newly_opened: usize,
    /// Number of files that wait for a file thread to close them.
    closing: usize,
    workers: Workers,
    followers: Followers,
    last_lookup_id: u64,
    /// Lookups that have found no free descriptor, and wait for [`Self::queue_retries`].
    retries: Vec<Job>,
    /// Scratch space for a cache key.
    key: Vec<u8>,
}

#[derive(Debug)]
struct Entry {
    /// `None` if the result cannot be reused. The entry then only lets requests share a lookup.
    reusable: Option<Reusable>,
    expires: Nanos,
    refresh: Option<Refresh>,
    bytes: usize,
}

#[derive(Debug)]
struct Reusable {
    lookup: Lookup,
    reuse: Reuse,
}

/// The latest lookup in progress for an outdated [`Entry`].
#[derive(Clone, Copy, Debug)]
struct Refresh {
    lookup_id: u64,
    started: Nanos,
}

impl Requester {
    pub(super) fn new(request: &ClientRequest<'_>, exchange: ExchangeId, now: Now) -> Self {
        let follows_response = request.previous_response.is_some();
        Self { exchange, now, follows_response, accepted: AcceptEncoding::default() }
    }

    pub(super) fn accepting(self, accepted: AcceptEncoding) -> Self {
        Self { accepted, ..self }
    }
}

impl Files {
    /// Creates an empty file cache of `max_bytes`. `descriptors` is the node's file descriptor limit.
    pub(super) fn new(descriptors: u64, max_bytes: u64) -> Self {
        let third = max_bytes as usize / 3;

        Self {
            cache: HashMap::new(),
            cached_bytes: 0,
            max_bytes: max_bytes as usize,
            known: KnownFiles::new(third),
            compressed: CompressedFiles::new(third),
            open: HashMap::new(),
            max_open: (descriptors / DESCRIPTORS_PER_FILE).clamp(64, 4_096) as usize,
            newly_opened: 0,
            closing: 0,
            workers: Workers::default(),
            followers: Followers::default(),
            last_lookup_id: 0,
            retries: Vec::new(),
            key: Vec::new(),
        }
    }

    /// Returns the result of a lookup that is still current, or starts a lookup whose result is
    /// delivered to the requester.
    pub(super) fn look_up(
        &mut self,
        root: &Arc<Root>,
        name: &[u8],
        requester: Requester,
    ) -> Option<Lookup> {
        let Requester { exchange, now, follows_response, accepted } = requester;
        self.compressed.now = now.mono;
        self.key.clear();
        self.key.extend_from_slice(&root.id.to_ne_bytes());
        self.key.extend_from_slice(name);

        let mut refresh = None;
        if !follows_response {
            if let Some(entry) = self.cache.get(&self.key[..]) {
                if let Some(lookup) = entry.current_lookup(accepted, now.mono) {
                    return Some(lookup.clone());
                }
                refresh = entry.refresh;
            }
            if let Some(lookup) = self.reopen(root, name, now.mono) {
                return Some(lookup);
            }
        }

        if self.workers.queue.len() + self.followers.waiting_count() >= MAX_QUEUED_JOBS {
            return Some(Lookup::Failed(ProxyError::FilesBusy));
        }

        match refresh.filter(|refresh| now.mono < refresh.started.after(SHARING_INTERVAL)) {
            Some(refresh) => self.followers.join(refresh.lookup_id, exchange, now),
            None => _ = self.start_lookup(root.clone(), self.key[..].into(), exchange, now),
        }
        None
    }

    /// Queues a lookup for a file thread, and returns its ID.
    fn start_lookup(
        &mut self,
        root: Arc<Root>,
        key: Box<[u8]>,
        exchange: ExchangeId,
        now: Now,
    ) -> u64 {
        self.last_lookup_id += 1;
        let id = self.last_lookup_id;
        if let Some(entry) = self.cache.get_mut(&key) {
            entry.refresh = Some(Refresh { lookup_id: id, started: now.mono });
        }

        let wants_record = root.is_served && self.known.is_supported();
        let wants_checksum = self.wants_checksum(self.cache.hasher().hash_one(&key[..]));
        self.workers.queue.push_back(Job::LookUp(LookupRequest {
            id,
            exchange,
            root,
            key,
            started: now,
            wants_record,
            wants_checksum,
            is_retry: false,
        }));
        id
    }

    /// Whether a large file has compressed copies, which are only served for a matching checksum.
    fn wants_checksum(&mut self, hash: u64) -> bool {
        self.compressed.source_len(hash).is_some_and(|len| len > MAX_MEMORY_BYTES)
    }

    /// Opens the known file of `self.key` on the shard.
    fn reopen(&mut self, root: &Root, name: &[u8], now: Nanos) -> Option<Lookup> {
        let hash = self.cache.hasher().hash_one(&self.key[..]);
        if self.wants_checksum(hash) {
            return None;
        }

        let descriptors = self.max_open.saturating_sub(self.open.len() + self.closing);
        let reopened = self.known.reopen(root.id, &self.key, hash, descriptors, now)?;

        let probes = || Probes::of_asset(root, name, &reopened.asset);
        // A new index file shows in the directory's version only after a while.
        let has_skipped_index = root.indexes_before(&reopened.asset).next().is_some();
        if (reopened.is_indirect || has_skipped_index) && !probes().are_current(|_| true) {
            return None;
        }
        let reuse = (reopened.idle < HOT_INTERVAL).then(|| Reuse::IfCurrent(probes()));

        let lookup = self.adopt(reopened.asset, hash);
        if reuse.is_some() {
            self.store(self.key[..].into(), &lookup, reuse, reopened.checked);
        }
        Some(lookup)
    }

    /// Runs the lookup that [`Self::look_up`] has just started, on the current thread. It blocks, so
    /// a shard must not call it.
    pub(super) fn finish_lookup_blocking(&mut self) -> Option<Lookup> {
        let Done::LookUp(_, found) = self.workers.queue.pop_back()?.run() else { return None };
        Some(found.asset.map_or_else(|other| other, |asset| Lookup::File(asset.into())))
    }

    /// Starts reading a file on a file thread. The result is delivered to `exchange`.
    pub(super) fn read(
        &mut self,
        exchange: ExchangeId,
        file: Arc<OpenFile>,
        offset: u64,
        len: usize,
    ) {
        self.workers.queue.push_back(Job::Read { exchange, file, offset, len });
    }

    /// Submits the queued jobs to the file threads.
    #[inline]
    pub(super) fn submit(&mut self, driver: &impl Driver) {
        if !self.workers.queue.is_empty() {
            self.workers.submit(driver);
        }
    }

    /// Whether any job has a result that has yet to be delivered.
    pub(super) fn has_jobs(&self) -> bool {
        self.workers.has_jobs() || !self.retries.is_empty()
    }

    #[inline]
    pub(super) fn has_completions(&self) -> bool {
        self.workers.has_done() || !self.retries.is_empty()
    }

    /// The next result. Call it until it returns `None`, since one job can have several.
    pub(super) fn next_completion(&mut self) -> Option<(ExchangeId, Completion)> {
        if let Some((exchange, lookup)) = self.followers.pop_ready() {
            return Some((exchange, Completion::Lookup(lookup)));
        }

        loop {
            match self.workers.pop_done()? {
                Done::LookUp(request, found) => {
                    let exchange = request.exchange;
                    if let Some(lookup) = self.complete_or_retry(request, *found) {
                        return Some((exchange, Completion::Lookup(lookup)));
                    }
                }
                Done::Read(exchange, result) => return Some((exchange, Completion::Read(result))),
                Done::Close(count) => self.closing -= count,
            }
        }
    }

    /// The number of lookups for which the caller should free descriptors.
    #[inline]
    pub(super) fn retry_count(&self) -> usize {
        self.retries.len()
    }

    /// Queues the retries of the previous turn. With io_uring, a closed connection keeps its
    /// descriptor until the next poll.
    #[inline]
    pub(super) fn queue_retries(&mut self) {
        if !self.retries.is_empty() {
            self.workers.queue.extend(self.retries.drain(..));
        }
    }

    /// Completes a lookup, or keeps it for one retry if it has found no free descriptor.
    fn complete_or_retry(&mut self, request: LookupRequest, found: SearchResult) -> Option<Lookup> {
        let is_busy = matches!(found.asset, Err(Lookup::Failed(ProxyError::FilesBusy)));
        if !is_busy || request.is_retry {
            return Some(self.complete(request, found));
        }

        self.retries.push(Job::LookUp(LookupRequest { is_retry: true, ..request }));
        None
    }

    /// Caches the result of a file thread's lookup.
    fn complete(&mut self, request: LookupRequest, found: SearchResult) -> Lookup {
        let hash = self.cache.hasher().hash_one(&request.key[..]);
        if let Some(scope) = found.scope {
            self.known.set_scope(request.root.id, scope, found.checked);
        }
        self.known.set_file(hash, found.known, request.started.mono);

        let lookup = found.asset.map_or_else(|other| other, |asset| self.adopt(asset, hash));
        let is_current = || found.reuse.as_ref().is_some_and(|reuse| reuse.is_allowed(|_| true));
        let unserved = self.followers.complete(request.id, &lookup, is_current);

        let repeated = unserved.map(|followers| (followers, request.key.clone()));
        self.store(request.key, &lookup, found.reuse, found.checked);
        if let Some((followers, key)) = repeated {
            self.repeat_lookup(request.root, key, followers);
        }
        lookup
    }

    /// Starts one lookup for the followers that could not use the result of the previous one.
    fn repeat_lookup(&mut self, root: Arc<Root>, key: Box<[u8]>, mut followers: LateFollowers) {
        let Some(exchange) = followers.exchanges.pop() else { return };

        let id = self.start_lookup(root, key, exchange, followers.last_arrival);
        self.followers.join_early(id, followers.exchanges);
    }

    /// Registers a static file's open descriptors in the file cache. A file that is already open
    /// keeps its existing descriptor.
    fn adopt(&mut self, mut asset: Asset, hash: u64) -> Lookup {
        if self.newly_opened >= self.max_open / CLOSING_DIVISOR {
            self.close_unused();
        }

        asset.hash = hash;
        for representation in asset.encoded.iter_mut().chain([&mut asset.identity]) {
            let Content::File(file) = &mut representation.content else { continue };
            let is_full = |files: &Self| {
                files.open.len() >= files.max_open && !files.open.contains_key(&file.version)
            };
            if is_full(self) {
                self.close_unused();
            }
            if is_full(self) {
                return Lookup::Failed(ProxyError::FilesBusy);
            }
            self.newly_opened += 1;
            *file = self.open.entry(file.version).or_insert_with(|| file.clone()).clone();
        }
        Lookup::File(asset.into())
    }

    fn store(&mut self, key: Box<[u8]>, lookup: &Lookup, reuse: Option<Reuse>, checked: Nanos) {
        let old = self.cache.remove(&key);
        self.cached_bytes -= old.as_ref().map_or(0, |entry| entry.bytes);

        let reusable = reuse.map(|reuse| Reusable { lookup: lookup.clone(), reuse });
        let bytes = key.len() + reusable.as_ref().map_or(0, Reusable::heap_bytes);

        // Half of the descriptors stay available for responses.
        let has_descriptor = reusable.as_ref().is_some_and(Reusable::has_descriptor);
        let lacks_descriptors = has_descriptor && self.open.len() > self.max_open / 2;
        let is_renewed = old.is_some_and(|entry| entry.reusable.is_some());

        if self.cache.len() < MAX_ENTRIES
            && self.cached_bytes + bytes <= MAX_CACHED_BYTES
            && self.bytes() + bytes <= self.max_bytes
            && (is_renewed || !lacks_descriptors)
            && !matches!(lookup, Lookup::Failed(_))
        {
            let expires = checked.after(VALIDITY);
            self.cached_bytes += bytes;
            self.cache.insert(key, Entry { reusable, expires, refresh: None, bytes });
        }
    }

    /// Whether the file cache has entries or open files, so that [`Self::sweep`] must still be
    /// called periodically.
    #[inline]
    pub(super) fn holds_resources(&self) -> bool {
        !self.cache.is_empty()
            || !self.open.is_empty()
            || !self.known.is_empty()
            || self.compressed.bytes() > 0
    }

    /// The memory of recent lookups, known files and compressed copies.
    #[inline]
    pub(super) fn bytes(&self) -> usize {
        self.cached_bytes + self.known.bytes() + self.compressed.bytes()
    }

    /// Drops the entries that are no longer requested, and closes their files.
    pub(super) fn sweep(&mut self, now: Nanos) {
        self.cache
            .retain(|_, entry| entry.refresh.is_some() || now < entry.expires.after(VALIDITY));
        self.cached_bytes = self.cache.values().map(|entry| entry.bytes).sum();
        self.known.sweep(now);
        self.compressed.sweep(now);
        self.close_unused();
    }

    fn close_unused(&mut self) {
        let unused = self.open.extract_if(|_, file| Arc::strong_count(file) == 1);
        let unused: Vec<_> = unused.map(|(_, file)| file).collect();

        self.newly_opened = 0;
        self.closing += unused.len();
        if !unused.is_empty() {
            self.workers.queue.push_front(Job::Close(unused));
        }
    }
}

impl Entry {
    fn current_lookup(&self, accepted: AcceptEncoding, now: Nanos) -> Option<&Lookup> {
        let Reusable { lookup, reuse } = self.reusable.as_ref()?;
        let is_sent = |encoding| match lookup {
            Lookup::File(asset) => asset.representation(accepted).encoding == Some(encoding),
            _ => false,
        };

        (now < self.expires && reuse.is_allowed(is_sent)).then_some(lookup)
    }
}

impl Reusable {
    fn heap_bytes(&self) -> usize {
        let sizes = self.contents().map(|content| match content {
            Content::Memory(bytes) => bytes.len(),
            Content::File(_) => 0,
        });
        sizes.sum::<usize>() + self.reuse.heap_bytes()
    }

    fn has_descriptor(&self) -> bool {
        self.contents().any(|content| matches!(content, Content::File(_)))
    }

    fn contents(&self) -> impl Iterator<Item = &Content> {
        let asset = match &self.lookup {
            Lookup::File(asset) => Some(asset),
            _ => None,
        };
        let files =
            asset.into_iter().flat_map(|asset| asset.encoded.iter().chain([&asset.identity]));
        files.map(|file| &file.content)
    }
}
