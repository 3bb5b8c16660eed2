//! A cache of parsed job documents, so that a job with active or frequent runs is parsed once.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use documents::schedule::{JobName, JobSpec, Schedule};
use jiff::{SignedDuration, Timestamp};

use crate::FastMap;

/// Interval at which the cache of parsed jobs evicts unused entries. An entry is evicted after
/// going unused for two intervals.
const KEPT: SignedDuration = SignedDuration::from_secs(30);
/// Once the recently used entries of the parsed-job cache reach this size, the older ones are
/// evicted early. It holds about 100,000 typical jobs.
const MAX_BYTES: usize = if cfg!(test) { 1 << 20 } else { 128 << 20 };

/// A parsed job document and its schedule.
#[derive(Debug)]
pub(super) struct KnownJob {
    pub(super) spec: Arc<JobSpec>,
    pub(super) schedule: Option<Schedule>,
    /// Whether the job's next scheduled run is so far away that its parsed form need not stay
    /// cached until then.
    is_infrequent: AtomicBool,
}

impl KnownJob {
    pub(super) fn new(spec: Arc<JobSpec>, schedule: Option<Schedule>) -> Self {
        Self { spec, schedule, is_infrequent: AtomicBool::new(false) }
    }

    /// Records the time until the job's next scheduled run, from which [`KnownJobs::release`]
    /// decides whether to evict the job from the cache.
    pub(super) fn set_next_due(&self, wait: SignedDuration) {
        self.is_infrequent.store(wait > KEPT, Ordering::Relaxed);
    }

    /// The approximate memory use of the parsed job, in bytes.
    fn bytes(&self) -> usize {
        size_of::<Self>() + size_of::<(JobName, Arc<Self>)>() + self.spec.bytes()
    }
}

/// A cache of parsed jobs. It keeps recent and old entries in separate maps, to evict unused ones.
#[derive(Default)]
pub(super) struct KnownJobs {
    recent: FastMap<JobName, Arc<KnownJob>>,
    /// The memory use of the recently used cache entries, in bytes.
    bytes: usize,
    older: FastMap<JobName, Arc<KnownJob>>,
    since: Timestamp,
}

impl KnownJobs {
    pub(super) fn get(&mut self, name: &str) -> Option<Arc<KnownJob>> {
        if let Some(job) = self.recent.get(name) {
            return Some(job.clone());
        }
        let job = self.older.remove(name)?;
        self.insert(&job);
        Some(job)
    }

    /// Whether the job is cached.
    pub(super) fn has(&self, name: &str) -> bool {
        self.recent.contains_key(name) || self.older.contains_key(name)
    }

    pub(super) fn insert(&mut self, job: &Arc<KnownJob>) {
        if self.bytes >= MAX_BYTES {
            self.turn();
        }
        self.bytes += job.bytes();
        self.recent.insert(job.spec.name.clone(), job.clone());
    }

    fn turn(&mut self) {
        self.older = std::mem::take(&mut self.recent);
        self.bytes = 0;
    }

    /// Evicts a job that was edited or deleted.
    pub(super) fn forget(&mut self, name: &str) {
        let gone = self.recent.remove(name);
        self.bytes -= gone.map_or(0, |job| job.bytes());
        self.older.remove(name);
    }

    /// Evicts a job without active runs unless it is due again soon, to keep the cache small enough
    /// for the CPU caches.
    pub(super) fn release(&mut self, name: &str) {
        if self.recent.get(name).is_some_and(|job| job.is_infrequent.load(Ordering::Relaxed)) {
            self.forget(name);
        }
    }

    /// Once the eviction interval has passed, drops the cache's old entries and marks the recent
    /// ones as old.
    pub(super) fn age(&mut self, now: Timestamp) {
        if now.duration_since(self.since).abs() > KEPT {
            self.turn();
            self.since = now;
        }
    }
}

/// The job cache, which `&self` methods fill. No borrow is held across calls.
pub(super) type SharedKnownJobs = RefCell<KnownJobs>;

#[cfg(test)]
mod tests {
    use super::*;
    use documents::load_text;

    /// Returns a test job with many `withItems` items, which takes much memory.
    fn large_job() -> Arc<KnownJob> {
        let items = vec!["x"; 1_000].join(",");
        let text = format!(
            "apiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {{name: a}}\n\
             spec: {{schedule: '@yearly', http: {{url: 'http://a/'}}, withItems: [{items}]}}\n"
        );
        let spec = load_text("a.yaml", &text, 1).expect("a job").jobs.get("a");
        Arc::new(KnownJob::new(spec.expect("it is there"), None))
    }

    #[test]
    fn only_infrequent_jobs_are_released() {
        let (job, mut known) = (large_job(), KnownJobs::default());
        known.insert(&job);
        for (wait, is_kept) in [(KEPT, true), (2 * KEPT, false)] {
            job.set_next_due(wait);
            known.release("a");
            assert_eq!(known.has("a"), is_kept);
        }
    }

    #[test]
    fn jobs_with_many_items_are_not_all_kept() {
        let (large, mut known) = (large_job(), KnownJobs::default());
        let copy = |n: usize| {
            let spec = JobSpec { name: n.to_string().into(), ..JobSpec::clone(&large.spec) };
            Arc::new(KnownJob::new(Arc::new(spec), None))
        };
        let max = MAX_BYTES / large.bytes();
        (0..3 * max).for_each(|n| known.insert(&copy(n)));
        assert!(known.recent.len() + known.older.len() <= 2 * (max + 1), "{max}");
        assert!(known.has(&(3 * max - 1).to_string()), "the last one is known");
        (0..3 * max).for_each(|n| known.forget(&n.to_string()));
        assert_eq!(known.bytes, 0);
    }
}
