//! Requests that carried an `Idempotency-Key`, so that a repeated request has no second effect.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use super::state::{RunId, Uptime, instant};

/// How long an idempotency key is remembered.
const RETENTION: SignedDuration = SignedDuration::from_hours(24);
/// Maximum number of run IDs that are remembered over all idempotency keys. A request that affected
/// no run counts as one.
pub(super) const MAX_RUNS: usize = 100_000;

/// A successful request that carried an idempotency key, and its response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Submission {
    pub(super) key: Arc<str>,
    /// CRC-32C of the request as JSON, to recognise a key that is reused for another request.
    pub(super) checksum: u32,
    pub(super) runs: Vec<RunId>,
    /// For `enqueue` with duplicates: the number below which `runs` are such. Older releases ignore
    /// this field.
    #[serde(default, rename = "firstNew", skip_serializing_if = "Option::is_none")]
    pub(super) first_new: Option<RunId>,
    #[serde(with = "instant")]
    pub(super) at: Timestamp,
    /// Requests about tasks have a limit of their own, so that they do not evict the keys of others.
    #[serde(default, rename = "isForTasks", skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_for_tasks: bool,
}

impl Submission {
    fn weight(&self) -> usize {
        self.runs.len().max(1)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Submissions {
    by_key: HashMap<Arc<str>, Arc<Submission>>,
    /// Indexed by [`Submission::is_for_tasks`].
    queues: [Queue; 2],
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Queue {
    oldest_first: VecDeque<Arc<Submission>>,
    weight: usize,
}

impl Submissions {
    pub(super) fn get(&self, key: &str) -> Option<&Submission> {
        self.by_key.get(key).map(|submission| &**submission)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Submission> {
        self.queues.iter().flat_map(|queue| &queue.oldest_first).map(|submission| &**submission)
    }

    /// Remembers a request with an idempotency key, and drops entries that are too old or exceed
    /// the limit. A step of the clock that `uptime` knows ages none.
    pub(super) fn insert(&mut self, new: Submission, uptime: &Uptime) {
        let corrected = |at| uptime.correct(at).unwrap_or(at);
        let now = corrected(new.at);

        let queue = &mut self.queues[usize::from(new.is_for_tasks)];
        queue.weight += new.weight();
        while let Some(oldest) = queue.oldest_first.front()
            && (queue.weight > MAX_RUNS || now.duration_since(corrected(oldest.at)) > RETENTION)
        {
            queue.weight -= oldest.weight();
            self.by_key.remove(&oldest.key);
            queue.oldest_first.pop_front();
        }
        let new = Arc::new(new);
        self.by_key.insert(new.key.clone(), new.clone());
        queue.oldest_first.push_back(new);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_forward_forgets_no_key() {
        let hour = |hours| Timestamp::UNIX_EPOCH + SignedDuration::from_hours(hours);
        let mut all = Submissions::default();
        let mut uptime = Uptime::default();
        uptime.resume(hour(0));
        uptime.step(hour(9_600));

        for (key, hours, is_first_known) in
            [("a", 0, true), ("b", 9_623, true), ("c", 9_625, false)]
        {
            let submission = Submission {
                key: key.into(),
                checksum: 0,
                runs: Vec::new(),
                first_new: None,
                at: hour(hours),
                is_for_tasks: false,
            };
            uptime.advance(hour(hours.max(9_600)));
            all.insert(submission, &uptime);
            assert_eq!(all.get("a").is_some(), is_first_known, "after {key}");
        }
    }

    #[test]
    fn keys_expire_by_age_and_by_number() {
        let mut all = Submissions::default();
        let mut keys_after = |key: &str, hour: i64, runs: usize| {
            let at = Timestamp::UNIX_EPOCH + SignedDuration::from_hours(hour);
            let (runs, is_for_tasks) = (vec![RunId(1); runs], key == "task");
            let submission = Submission {
                key: key.into(),
                checksum: 0,
                runs,
                first_new: None,
                at,
                is_for_tasks,
            };
            all.insert(submission, &Uptime::default());
            ["a", "b", "c", "d"]
                .into_iter()
                .filter(|key| all.get(key).is_some())
                .collect::<String>()
        };
        assert_eq!(keys_after("a", 0, 1), "a");
        assert_eq!(keys_after("b", 24, 1), "ab");
        assert_eq!(keys_after("c", 25, 0), "bc");
        assert_eq!(keys_after("d", 25, MAX_RUNS - 1), "cd");
        assert_eq!(keys_after("task", 25, MAX_RUNS), "cd");
    }
}
