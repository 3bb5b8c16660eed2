//! A shard's access to static files: a cache of recent lookups in front of its file threads.
//!
//! The shard itself never waits for a disk. A request whose file is not cached waits for a thread,
//! and is resumed with the [`Completion`].

mod beneath;
mod changes;
mod links;
mod media_types;
mod open;
mod open_file;
mod workers;

use std::collections::HashMap;
use std::sync::Arc;

use base::time::Nanos;
use driver::Driver;
use routing::config::extension_filters::Encoding;

pub(super) use media_types::{UNKNOWN_TYPE, media_type};
pub(super) use open::{Root, extension, read_page};
pub(super) use open_file::OpenFile;

use super::error::ProxyError;
use super::exchange::ExchangeId;
use open_file::Version;
use workers::{Done, Job, LookupRequest, Workers};

/// How long a static file lookup is cached, and so how long a changed file can go unnoticed.
const VALIDITY: Nanos = Nanos(200 * Nanos::MILLISECOND.0);
/// How long an expired cache entry is still served while one request refreshes it.
const STALE_VALIDITY: Nanos = Nanos::SECOND;
/// Maximum number of file cache entries. Requests for further files always wait for a file thread.
const MAX_ENTRIES: usize = 4_096;
const MAX_CACHED_BYTES: usize = 32 << 20;
/// Maximum number of lookups queued for the file threads. Further requests get 503.
const MAX_QUEUED_JOBS: usize = 16_384;
/// Divisor of the node's file descriptor limit that gives the maximum number of large static files
/// that a shard keeps open.
const DESCRIPTORS_PER_FILE: u64 = 16;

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

/// A static file with its precompressed variants, such as `.gz` or `.br`.
#[derive(Debug)]
pub(super) struct Asset {
    pub(super) media_type: &'static str,
    /// The name of the index file, if the request named its directory.
    pub(super) index: Option<String>,
    pub(super) identity: Representation,
    pub(super) encoded: Vec<Representation>,
    /// The root without symbolic links, if [`Root::resolving`] has asked for it.
    pub(super) real_root: Option<std::path::PathBuf>,
}

/// One encoding of an [`Asset`]: the original file or a precompressed variant.
#[derive(Debug)]
pub(super) struct Representation {
    pub(super) encoding: Option<Encoding>,
    pub(super) len: u64,
    pub(super) etag: String,
    pub(super) modified_seconds: u64,
    /// `modified_seconds` as an HTTP date.
    pub(super) last_modified: [u8; 29],
    pub(super) content: Content,
}

/// The storage of a locally generated body: memory or an open file.
#[derive(Clone, Debug)]
pub(super) enum Content {
    Memory(Arc<[u8]>),
    File(Arc<OpenFile>),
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
    /// All open files, shared with responses. Holding this reference ensures that a file thread
    /// closes them, not the shard.
    open: HashMap<Version, Arc<OpenFile>>,
    max_open: usize,
    workers: Workers,
    /// Scratch space for a cache key.
    key: Vec<u8>,
}

#[derive(Debug)]
struct Entry {
    lookup: Lookup,
    expires: Nanos,
    is_refreshing: bool,
    bytes: usize,
}

impl Files {
    /// Creates an empty file cache. `descriptors` is the node's file descriptor limit.
    pub(super) fn new(descriptors: u64) -> Self {
        let (cache, open, workers, key) = Default::default();
        let max_open = (descriptors / DESCRIPTORS_PER_FILE).clamp(64, 4_096) as usize;
        Self { cache, cached_bytes: 0, open, max_open, workers, key }
    }

    /// Returns the cached lookup of a file name, or starts a lookup whose result is delivered to
    /// `exchange`.
    pub(super) fn look_up(
        &mut self,
        root: &Arc<Root>,
        name: &[u8],
        exchange: ExchangeId,
        now: Nanos,
    ) -> Option<Lookup> {
        self.key.clear();
        self.key.extend_from_slice(&root.id.to_ne_bytes());
        self.key.extend_from_slice(name);
        let entry = self.cache.get_mut(&self.key[..]);
        if let Some(Entry { lookup, expires, is_refreshing, .. }) = entry.as_deref()
            && (now < *expires || *is_refreshing && now < expires.after(STALE_VALIDITY))
        {
            return Some(lookup.clone());
        }
        if self.workers.queue.len() >= MAX_QUEUED_JOBS {
            return Some(Lookup::Failed(ProxyError::FilesBusy));
        }
        if let Some(entry) = entry {
            entry.is_refreshing = true;
        }
        let (root, key) = (root.clone(), self.key[..].into());
        self.workers.queue.push_back(Job::LookUp(LookupRequest {
            exchange,
            root,
            key,
            started: now,
        }));
        None
    }

    /// Runs the lookup that [`Self::look_up`] has just started, on the current thread. It blocks, so
    /// a shard must not call it.
    pub(super) fn finish_lookup_blocking(&mut self) -> Option<Lookup> {
        let Done::LookUp(_, result) = self.workers.queue.pop_back()?.run() else { return None };
        Some(result.map_or_else(|other| other, |asset| Lookup::File(asset.into())))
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
        self.workers.has_jobs()
    }

    #[inline]
    pub(super) fn has_completions(&self) -> bool {
        self.workers.has_done()
    }

    pub(super) fn next_completion(&mut self) -> Option<(ExchangeId, Completion)> {
        loop {
            match self.workers.pop_done()? {
                Done::LookUp(LookupRequest { exchange, key, started, .. }, result) => {
                    let lookup = result.map_or_else(|other| other, |asset| self.adopt(asset));
                    self.store(key, &lookup, started);
                    return Some((exchange, Completion::Lookup(lookup)));
                }
                Done::Read(exchange, result) => return Some((exchange, Completion::Read(result))),
                Done::Close => {}
            }
        }
    }

    /// Registers a static file's open descriptors in the file cache. A file that is already open
    /// keeps its existing descriptor.
    fn adopt(&mut self, mut asset: Asset) -> Lookup {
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
            *file = self.open.entry(file.version).or_insert_with(|| file.clone()).clone();
        }
        Lookup::File(asset.into())
    }

    fn store(&mut self, key: Box<[u8]>, lookup: &Lookup, started: Nanos) {
        let old = self.cache.remove(&key);
        self.cached_bytes -= old.as_ref().map_or(0, |entry| entry.bytes);
        let (mut bytes, mut has_descriptor) = (key.len(), false);
        if let Lookup::File(asset) = lookup {
            for representation in asset.encoded.iter().chain([&asset.identity]) {
                match &representation.content {
                    Content::Memory(content) => bytes += content.len(),
                    Content::File(_) => has_descriptor = true,
                }
            }
        }
        // Half of the descriptors stay available for responses.
        let lacks_descriptors = has_descriptor && self.open.len() > self.max_open / 2;
        if self.cache.len() < MAX_ENTRIES
            && self.cached_bytes + bytes <= MAX_CACHED_BYTES
            && (old.is_some() || !lacks_descriptors)
            && !matches!(lookup, Lookup::Failed(_))
        {
            let (lookup, expires) = (lookup.clone(), started.after(VALIDITY));
            self.cached_bytes += bytes;
            self.cache.insert(key, Entry { lookup, expires, is_refreshing: false, bytes });
        }
    }

    /// Whether the file cache has entries or open files, so that [`Self::sweep`] must still be
    /// called periodically.
    #[inline]
    pub(super) fn holds_resources(&self) -> bool {
        !self.cache.is_empty() || !self.open.is_empty()
    }

    /// Drops the entries that are no longer requested, and closes their files.
    pub(super) fn sweep(&mut self, now: Nanos) {
        self.cache.retain(|_, entry| now < entry.expires.after(VALIDITY));
        self.cached_bytes = self.cache.values().map(|entry| entry.bytes).sum();
        self.close_unused();
    }

    fn close_unused(&mut self) {
        let unused = self.open.extract_if(|_, file| Arc::strong_count(file) == 1);
        let unused: Vec<_> = unused.map(|(_, file)| file).collect();
        if !unused.is_empty() {
            self.workers.queue.push_front(Job::Close(unused));
        }
    }
}
