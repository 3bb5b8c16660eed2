//! Makes the requests of jobs wait while the node has no room for their buffers.
//!
//! A request allocates most of its memory long after it has started, when the response arrives. So each
//! has an [`Allowance`], and a further one starts only if all of them fit into half of the room. Other
//! threads do not see the allowances, and may be granted the same room meanwhile.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use base::room::{self, Need, PendingBytes};
use documents::schedule::JobName;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::job_state::lock;
use crate::protocol::Assignment;

/// What a request takes until it is sent, besides its text: its task, its connection and TLS.
const REQUEST_BYTES: usize = 32 << 10;
/// What the client reads of a response before the request can ask for more.
const RESPONSE_BYTES: usize = 32 << 10;
/// The length of a body that fits into [`RESPONSE_BYTES`], with its copy in the output.
pub(super) const SHORT_BODY_BYTES: usize = 8 << 10;
/// What a longer body takes: the client's buffers, and the start and the end of the output.
const LONG_BODY_BYTES: usize = 256 << 10;
/// The text of waiting requests from which the worker declines further ones: that of three polls.
const MAX_WAITING_BYTES: usize = 1_536 << 10;
/// The longest wait of a poll, or of a response whose timeout is running.
const MAX_DELAY: Duration = Duration::from_millis(500);
/// The longest pause between two questions, since other systems free memory without notice.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The requests of the process, whichever of its workers runs them.
pub(super) static REQUESTS: MemoryShare = MemoryShare::new();

/// The memory that running requests may take at any time, and that keys and caches must leave free.
pub fn room_for_responses() -> u64 {
    (lock(&REQUESTS.totals).requests * RESPONSE_BYTES) as u64
}

/// The allowances of running requests.
#[derive(Debug)]
pub(super) struct MemoryShare {
    totals: Mutex<AllowanceTotals>,
    may_start: Notify,
    may_read: Notify,
    may_poll: Notify,
}

#[derive(Debug)]
struct AllowanceTotals {
    by_job: BTreeMap<JobName, usize>,
    requests: usize,
    long_bodies: usize,
    bytes: usize,
    waiting_bytes: usize,
}

impl AllowanceTotals {
    /// Whether room is short, and waiting requests hold over `max_bytes`.
    fn is_crowded(&self, max_bytes: usize) -> bool {
        self.waiting_bytes > max_bytes && !room::has(Need::Spare, self.bytes)
    }

    /// Counts a request of `job` with an allowance of `bytes`, unless it must wait.
    fn try_start(&mut self, job: &JobName, bytes: usize) -> bool {
        // A job's first request passes the hung ones of other jobs.
        let need = if self.by_job.contains_key(job) { Need::Write } else { Need::Work };

        // One request always runs, so that a full node can work off its tasks.
        if self.requests > 0 && !room::has(need, 2 * (self.bytes + bytes)) {
            return false;
        }

        *self.by_job.entry(job.clone()).or_default() += 1;
        self.requests += 1;
        self.bytes += bytes;
        true
    }

    /// Counts a long body and sets its `unread` bytes, unless it must wait. One always has room.
    fn try_read_long_body(&mut self, unread: &mut PendingBytes) -> bool {
        if self.long_bodies > 0 && !room::has(Need::Write, self.bytes + LONG_BODY_BYTES) {
            return false;
        }

        self.long_bodies += 1;
        unread.grow_to(LONG_BODY_BYTES);
        true
    }
}

impl MemoryShare {
    const fn new() -> Self {
        let totals = AllowanceTotals {
            by_job: BTreeMap::new(),
            requests: 0,
            long_bodies: 0,
            bytes: 0,
            waiting_bytes: 0,
        };

        Self {
            totals: Mutex::new(totals),
            may_start: Notify::const_new(),
            may_read: Notify::const_new(),
            may_poll: Notify::const_new(),
        }
    }

    /// Lists the request of `assignment` as waiting. `None` if there is no room to keep it until its turn.
    pub(super) fn enter(&'static self, assignment: &Assignment) -> Option<Allowance> {
        let text_bytes = assignment.size();
        let held_bytes = text_bytes - assignment.shared_size();

        let mut totals = lock(&self.totals);
        if totals.by_job.contains_key(&assignment.job) && totals.is_crowded(MAX_WAITING_BYTES) {
            return None;
        }

        totals.waiting_bytes += held_bytes;
        let job = assignment.job.clone();
        Some(Allowance {
            share: self,
            job,
            text_bytes,
            stage: RequestStage::Waiting { held_bytes },
            unread: PendingBytes::default(),
        })
    }

    /// Delays the worker's next poll while room is short, and waiting requests hold much memory. The
    /// delay is limited, since the poll may bring cancellations and other jobs.
    pub(super) async fn pace_poll(&self) {
        let has_room = |totals: &mut AllowanceTotals| !totals.is_crowded(MAX_WAITING_BYTES / 3);

        let _ = timeout(MAX_DELAY, self.wait_until(&self.may_poll, has_room)).await;
    }

    /// Waits until `is_admitted`, and then passes `signal` on to the next waiter.
    async fn wait_until(
        &self,
        signal: &Notify,
        mut is_admitted: impl FnMut(&mut AllowanceTotals) -> bool,
    ) {
        while !is_admitted(&mut lock(&self.totals)) {
            let _ = timeout(RETRY_DELAY, signal.notified()).await;
        }
        signal.notify_one();
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RequestStage {
    Waiting { held_bytes: usize },
    Started,
    ReadingLongBody,
}

/// The memory that one request may take. It counts until this is dropped.
#[derive(Debug)]
pub(super) struct Allowance {
    share: &'static MemoryShare,
    job: JobName,
    text_bytes: usize,
    stage: RequestStage,
    /// The room of a long body that is not used yet. Other threads must see it, since bodies arrive in
    /// bursts.
    unread: PendingBytes,
}

impl Allowance {
    /// Waits until the request may be sent.
    pub(super) async fn start(&mut self) {
        let RequestStage::Waiting { held_bytes } = self.stage else { return };
        let share = self.share;
        let bytes = self.request_bytes();

        share.wait_until(&share.may_start, |totals| totals.try_start(&self.job, bytes)).await;
        self.stage = RequestStage::Started;

        lock(&share.totals).waiting_bytes -= held_bytes;
        share.may_poll.notify_one();
    }

    /// Whether `bytes` beyond the [`SHORT_BODY_BYTES`] of the response may be stored. Waits a moment
    /// for room.
    pub(super) async fn extend(&mut self, bytes: usize) -> bool {
        let share = self.share;

        if self.stage == RequestStage::Started {
            let turn = share
                .wait_until(&share.may_read, |totals| totals.try_read_long_body(&mut self.unread));

            if timeout(MAX_DELAY, turn).await.is_ok() {
                self.stage = RequestStage::ReadingLongBody;
            }
        }

        drop(self.unread.split_off(bytes));
        self.stage == RequestStage::ReadingLongBody
    }

    fn request_bytes(&self) -> usize {
        // The text is copied into the request, and once more by TLS.
        REQUEST_BYTES + RESPONSE_BYTES + 2 * self.text_bytes
    }
}

impl Drop for Allowance {
    fn drop(&mut self) {
        let mut totals = lock(&self.share.totals);
        if let RequestStage::Waiting { held_bytes } = self.stage {
            totals.waiting_bytes -= held_bytes;
            return;
        }

        if self.stage == RequestStage::ReadingLongBody {
            totals.long_bodies -= 1;
            self.share.may_read.notify_one();
        }
        totals.requests -= 1;
        totals.bytes -= self.request_bytes();

        match totals.by_job.get_mut(&self.job) {
            Some(requests) if *requests > 1 => *requests -= 1,
            _ => _ = totals.by_job.remove(&self.job),
        }
        self.share.may_start.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use base::room::Room;
    use documents::schedule::{Action, CommandSpec, HttpSpec, Url};

    use super::*;

    const UNIT: u64 = 2 << 20;

    /// The room of a node whose keys have stopped.
    fn full() -> Option<Room> {
        Some(Room { free: 5 * UNIT, unit: UNIT, has_mostly_keys: true, kept_for_copies: 0 })
    }

    fn exhausted() -> Option<Room> {
        full().map(|room| Room { free: 0, ..room })
    }

    fn assignment(job: &str, text_bytes: usize) -> Assignment {
        let command = CommandSpec { argv: vec!["x".repeat(text_bytes)], ..CommandSpec::default() };
        let json = serde_json::json!({
            "job": job, "run": 1, "attempt": 1, "token": 1, "scheduled": "2027-01-01T00:00:00Z",
            "action": Action::Command(command),
        });

        serde_json::from_value(json).unwrap()
    }

    fn runtime() -> tokio::runtime::Runtime {
        tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap()
    }

    fn is_ready(future: impl Future) -> bool {
        let runtime = runtime();
        let _context = runtime.enter();

        pin!(future).poll(&mut Context::from_waker(Waker::noop())).is_ready()
    }

    /// Starts as many requests of `job` as need not wait.
    fn start_all(share: &'static MemoryShare, job: &str) -> Vec<Allowance> {
        let start = || {
            let mut allowance = share.enter(&assignment(job, 0))?;
            is_ready(allowance.start()).then_some(allowance)
        };

        std::iter::from_fn(start).take(1_024).collect()
    }

    #[test]
    fn a_full_node_runs_fewer_requests_and_leaves_room_to_other_jobs() {
        static SHARE: MemoryShare = MemoryShare::new();

        room::with_source(full, || {
            let hung = start_all(&SHARE, "hung");
            assert_eq!(hung.len(), 31);
            assert_eq!(start_all(&SHARE, "other").len(), 1);
        });
        assert_eq!(start_all(&SHARE, "hung").len(), 1_024);
        assert_eq!(lock(&SHARE.totals).bytes, 0);
    }

    #[test]
    fn waiting_requests_share_the_body_of_their_job() {
        static SHARE: MemoryShare = MemoryShare::new();
        const BODY_BYTES: usize = 60_000;

        let action = Action::Http(HttpSpec {
            method: "POST".into(),
            url: Url::parse("http://a/", false).unwrap(),
            headers: Vec::new(),
            body: "x".repeat(BODY_BYTES).into(),
            headers_from: Vec::new(),
        });
        let launched = Assignment { action: action.clone(), ..assignment("report", 0) };

        let _local = SHARE.enter(&launched);
        assert_eq!(lock(&SHARE.totals).waiting_bytes, 0);

        // The worker of another process has a copy of its own.
        let received = serde_json::from_value(serde_json::to_value(&launched).unwrap()).unwrap();
        let _remote = SHARE.enter(&received);
        assert_eq!(lock(&SHARE.totals).waiting_bytes, BODY_BYTES);
    }

    #[test]
    fn only_one_long_body_at_a_time_is_stored_without_room() {
        static SHARE: MemoryShare = MemoryShare::new();
        let mut requests = start_all(&SHARE, "report");

        room::with_source(exhausted, || {
            assert!(runtime().block_on(requests[1].extend(0)));
            assert!(!runtime().block_on(requests[0].extend(0)));

            requests.truncate(1);
            assert!(runtime().block_on(requests[0].extend(0)));
        });
    }

    #[test]
    fn a_long_body_takes_its_room_before_it_has_arrived() {
        static SHARE: MemoryShare = MemoryShare::new();
        let mut requests = start_all(&SHARE, "report");

        room::with_source(full, || {
            let before = room::left(Need::Work);
            assert!(runtime().block_on(requests[0].extend(0)));
            assert_eq!(room::left(Need::Work), before - LONG_BODY_BYTES);

            assert!(runtime().block_on(requests[0].extend(1_000)));
            assert_eq!(room::left(Need::Work), before - LONG_BODY_BYTES + 1_000);

            requests.clear();
            assert_eq!(room::left(Need::Work), before);
        });
    }

    #[test]
    fn one_request_runs_without_room_and_the_others_stay_with_the_scheduler() {
        static SHARE: MemoryShare = MemoryShare::new();

        room::with_source(exhausted, || {
            let running = start_all(&SHARE, "mail");
            assert_eq!(running.len(), 1);

            let waiting = SHARE.enter(&assignment("mail", 2 * MAX_WAITING_BYTES));
            assert!(waiting.is_some() && !is_ready(SHARE.pace_poll()));
            assert!(SHARE.enter(&assignment("mail", 1)).is_none());
            assert!(SHARE.enter(&assignment("other", 1)).is_some());

            drop(waiting);
            assert!(is_ready(SHARE.pace_poll()));
        });
    }
}
