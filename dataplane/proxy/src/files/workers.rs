//! The file threads of one shard. They are started on demand, and end with the shard.

use std::collections::VecDeque;
use std::sync::Arc;

use base::time::Now;
use driver::Driver;
use driver::worker_thread::{ThreadSettings, WorkerThread};

use super::search::{Search, SearchResult};
use super::{Lookup, OpenFile, Root};
use crate::error::ProxyError;
use crate::exchange::ExchangeId;

/// Maximum file threads per shard. With several, one slow file does not block all others.
const MAX_THREADS: usize = 4;
const FILE_THREAD: ThreadSettings = ThreadSettings { name: "files", max_outstanding: 16, nice: 0 };

/// Blocking work for a file thread.
#[derive(Debug)]
pub(super) enum Job {
    LookUp(LookupRequest),
    Read {
        exchange: ExchangeId,
        file: Arc<OpenFile>,
        offset: u64,
        len: usize,
    },
    /// Closes files. Closing the last descriptor of a deleted file frees its blocks, which can be
    /// slow.
    Close(Vec<Arc<OpenFile>>),
}

#[derive(Debug)]
pub(super) struct LookupRequest {
    /// Identifies the lookup within its shard.
    pub(super) id: u64,
    pub(super) exchange: ExchangeId,
    pub(super) root: Arc<Root>,
    /// The file cache key: the ID of the StaticFiles root directory, followed by the file name.
    pub(super) key: Box<[u8]>,
    pub(super) started: Now,
    /// Whether the shard can open files by itself, and so wants to know how to repeat the lookup.
    pub(super) wants_record: bool,
    /// Whether the file has compressed copies, which are only served for a matching checksum.
    pub(super) wants_checksum: bool,
    /// Whether an earlier attempt has found no free descriptor.
    pub(super) is_retry: bool,
}

/// The result of a [`Job`].
pub(super) enum Done {
    LookUp(LookupRequest, Box<SearchResult>),
    Read(ExchangeId, Result<Vec<u8>, ProxyError>),
    /// Holds the number of closed files.
    Close(usize),
}

/// A shard's file threads and their job queue.
#[derive(Default)]
pub(super) struct Workers {
    pub(super) queue: VecDeque<Job>,
    threads: Vec<WorkerThread<Job, Done>>,
    /// The results of jobs for which no thread could be started.
    failed: Vec<Done>,
    has_logged_failure: bool,
}

impl Job {
    pub(super) fn run(self) -> Done {
        match self {
            Self::LookUp(request) => {
                let found = Search::run(&request);
                Done::LookUp(request, found.into())
            }
            Self::Read { exchange, file, offset, len } => {
                Done::Read(exchange, file.read_blocking(offset, len))
            }
            Self::Close(files) => Done::Close(files.len()),
        }
    }

    fn fail(self) -> Done {
        match self {
            Self::LookUp(request) => {
                let asset = Err(Lookup::Failed(ProxyError::FilesBusy));
                let checked = request.started.mono;
                let found = SearchResult { asset, checked, reuse: None, scope: None, known: None };

                // Freeing descriptors for a retry would not start a thread.
                Done::LookUp(LookupRequest { is_retry: true, ..request }, found.into())
            }
            Self::Read { exchange, .. } => Done::Read(exchange, Err(ProxyError::FileChanged)),
            Self::Close(files) => Done::Close(files.len()),
        }
    }
}

impl Workers {
    /// Hands the queued jobs to the least busy threads, as far as they have room.
    pub(super) fn submit(&mut self, driver: &impl Driver) {
        while let Some(job) = self.queue.pop_front() {
            if self.threads.len() < MAX_THREADS
                && self.threads.iter().all(|it| it.outstanding() > 0)
            {
                match WorkerThread::start(&FILE_THREAD, driver.waker(), Job::run) {
                    Ok(worker) => self.threads.push(worker),
                    Err(error) if !std::mem::replace(&mut self.has_logged_failure, true) => {
                        tracing::warn!(%error, "cannot start a thread for static files; raise `ulimit -u` or TasksMax");
                    }
                    Err(_) => {}
                }
            }
            let Some(worker) = self.threads.iter_mut().min_by_key(|it| it.outstanding()) else {
                self.failed.push(job.fail());
                continue;
            };
            if !worker.has_room() {
                return self.queue.push_front(job);
            }
            worker.send(job);
        }
    }

    pub(super) fn has_jobs(&self) -> bool {
        !self.queue.is_empty()
            || !self.failed.is_empty()
            || self.threads.iter().any(|thread| thread.outstanding() > 0)
    }

    #[inline]
    pub(super) fn has_done(&self) -> bool {
        !self.failed.is_empty() || self.threads.iter().any(WorkerThread::has_result)
    }

    pub(super) fn pop_done(&mut self) -> Option<Done> {
        let from_thread = self.threads.iter_mut().find_map(WorkerThread::pop_result);
        from_thread.or_else(|| self.failed.pop())
    }
}

impl std::fmt::Debug for Workers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Workers({} threads, {} queued)", self.threads.len(), self.queue.len())
    }
}
