//! Makes the requests of jobs wait while the node has no room for their buffers.
//!
//! A request allocates most of its memory long after it has started, when the response arrives. So each
//! has an [`Allowance`], and a further one starts only if there is room for all of them.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use base::room::{self, Need};
use documents::schedule::JobName;
use tokio::sync::Notify;

use crate::job_state::lock;

/// What a request takes until it is sent, besides its text: its task, its connection and TLS.
const REQUEST_BYTES: usize = 32 << 10;
/// What the client reads of a response before the request can ask for more.
const RESPONSE_BYTES: usize = 32 << 10;
/// The length of a body that fits into [`RESPONSE_BYTES`], with its copy in the output.
pub(super) const SHORT_BODY_BYTES: usize = 8 << 10;
/// What a longer body takes: the client's buffers, and the start and the end of the output.
const LONG_BODY_BYTES: usize = 256 << 10;
/// The text of waiting requests from which the worker accepts no further ones.
const MAX_WAITING_BYTES: usize = 512 << 10;
/// The longest pause between two questions, since other systems free memory without notice.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The requests of the process, whichever of its workers runs them.
pub(super) static REQUESTS: MemoryShare = MemoryShare::new();

/// The memory that running requests may take at any time, and that keys and caches must leave free.
pub fn room_for_responses() -> u64 {
    (lock(&REQUESTS.holders).requests * RESPONSE_BYTES) as u64
}

/// The allowances of running requests.
#[derive(Debug)]
pub(super) struct MemoryShare {
    holders: Mutex<Holders>,
    has_changed: Notify,
}

#[derive(Debug)]
struct Holders {
    by_job: BTreeMap<JobName, usize>,
    requests: usize,
    long_bodies: usize,
    bytes: usize,
    waiting_bytes: usize,
}

impl Holders {
    /// Counts a request of `job` with an allowance of `bytes`, unless it must wait.
    fn try_start(&mut self, job: &JobName, bytes: usize) -> bool {
        // A job's first request passes the hung ones of other jobs.
        let need = if self.by_job.contains_key(job) { Need::Write } else { Need::Work };

        // One request always runs, so that a full node can work off its tasks.
        if self.requests > 0 && !room::has(need, self.bytes + bytes) {
            return false;
        }

        *self.by_job.entry(job.clone()).or_default() += 1;
        self.requests += 1;
        self.bytes += bytes;
        true
    }

    /// Counts a long body, unless it must wait. One is always read, so that its request can end.
    fn try_read_long_body(&mut self) -> bool {
        if self.long_bodies > 0 && !room::has(Need::Work, self.bytes + LONG_BODY_BYTES) {
            return false;
        }

        self.long_bodies += 1;
        self.bytes += LONG_BODY_BYTES;
        true
    }
}

impl MemoryShare {
    const fn new() -> Self {
        let holders = Holders {
            by_job: BTreeMap::new(),
            requests: 0,
            long_bodies: 0,
            bytes: 0,
            waiting_bytes: 0,
        };

        Self { holders: Mutex::new(holders), has_changed: Notify::const_new() }
    }

    /// Lists a request of `job`, whose headers and body have `text_bytes`, as waiting.
    pub(super) fn enter(&'static self, job: JobName, text_bytes: usize) -> Allowance {
        lock(&self.holders).waiting_bytes += text_bytes;

        Allowance { share: self, job, text_bytes, stage: Stage::Waiting }
    }

    /// Waits while room is short, and the requests that have not started hold much memory.
    pub(super) async fn accepts_more(&self) {
        let has_room = |holders: &mut Holders| {
            holders.waiting_bytes <= MAX_WAITING_BYTES
                || room::has(Need::Spare, holders.bytes + holders.waiting_bytes)
        };

        self.wait_until(has_room).await;
    }

    async fn wait_until(&self, mut is_admitted: impl FnMut(&mut Holders) -> bool) {
        while !is_admitted(&mut lock(&self.holders)) {
            let _ = tokio::time::timeout(RETRY_DELAY, self.has_changed.notified()).await;
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Waiting,
    Started,
    ReadingLongBody,
}

/// The memory that one request may take. It counts until this is dropped.
#[derive(Debug)]
pub(super) struct Allowance {
    share: &'static MemoryShare,
    job: JobName,
    text_bytes: usize,
    stage: Stage,
}

impl Allowance {
    /// Waits until the request may be sent.
    pub(super) async fn start(&mut self) {
        let bytes = self.request_bytes();
        self.share.wait_until(|holders| holders.try_start(&self.job, bytes)).await;

        lock(&self.share.holders).waiting_bytes -= self.text_bytes;
        self.stage = Stage::Started;
    }

    /// Waits until more than [`SHORT_BODY_BYTES`] of the response may be read.
    pub(super) async fn extend(&mut self) {
        if self.stage == Stage::Started {
            self.share.wait_until(Holders::try_read_long_body).await;
            self.stage = Stage::ReadingLongBody;
        }
    }

    fn request_bytes(&self) -> usize {
        // The text is copied into the request, and once more by TLS.
        REQUEST_BYTES + RESPONSE_BYTES + 2 * self.text_bytes
    }
}

impl Drop for Allowance {
    fn drop(&mut self) {
        let mut holders = lock(&self.share.holders);
        if self.stage == Stage::Waiting {
            holders.waiting_bytes -= self.text_bytes;
            return;
        }

        if self.stage == Stage::ReadingLongBody {
            holders.long_bodies -= 1;
            holders.bytes -= LONG_BODY_BYTES;
        }
        holders.requests -= 1;
        holders.bytes -= self.request_bytes();

        match holders.by_job.get_mut(&self.job) {
            Some(requests) if *requests > 1 => *requests -= 1,
            _ => _ = holders.by_job.remove(&self.job),
        }
        self.share.has_changed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use base::room::Room;

    use super::*;

    const UNIT: u64 = 2 << 20;

    /// The room of a node whose keys have stopped.
    fn full() -> Option<Room> {
        Some(Room { free: 5 * UNIT, unit: UNIT, has_mostly_keys: true, kept_for_copies: 0 })
    }

    fn exhausted() -> Option<Room> {
        full().map(|room| Room { free: 0, ..room })
    }

    fn is_ready(future: impl Future<Output = ()>) -> bool {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let _context = runtime.enter();

        pin!(future).poll(&mut Context::from_waker(Waker::noop())).is_ready()
    }

    /// Starts as many requests of `job` as need not wait.
    fn start_all(share: &'static MemoryShare, job: &str) -> Vec<Allowance> {
        let start = || {
            let mut allowance = share.enter(job.into(), 0);
            is_ready(allowance.start()).then_some(allowance)
        };

        std::iter::from_fn(start).take(1_024).collect()
    }

    #[test]
    fn a_full_node_runs_fewer_requests_and_leaves_room_to_other_jobs() {
        static SHARE: MemoryShare = MemoryShare::new();

        room::with_source(full, || {
            let hung = start_all(&SHARE, "hung");
            assert_eq!(hung.len(), 63);
            assert_eq!(start_all(&SHARE, "other").len(), 1);
        });
        assert_eq!(start_all(&SHARE, "hung").len(), 1_024);
        assert_eq!(lock(&SHARE.holders).bytes, 0);
    }

    #[test]
    fn long_bodies_take_turns_without_room() {
        static SHARE: MemoryShare = MemoryShare::new();
        let mut requests = start_all(&SHARE, "report");

        room::with_source(exhausted, || {
            assert!(is_ready(requests[0].extend()));
            assert!(!is_ready(requests[1].extend()));

            requests.swap(0, 1);
            requests.truncate(1);
            assert!(is_ready(requests[0].extend()));
        });
    }

    #[test]
    fn one_request_runs_without_room_and_the_others_stay_with_the_scheduler() {
        static SHARE: MemoryShare = MemoryShare::new();

        room::with_source(exhausted, || {
            assert_eq!(start_all(&SHARE, "mail").len(), 1);

            let waiting = SHARE.enter("mail".into(), 2 * MAX_WAITING_BYTES);
            assert!(!is_ready(SHARE.accepts_more()));
            drop(waiting);
            assert!(is_ready(SHARE.accepts_more()));
        });
    }
}
