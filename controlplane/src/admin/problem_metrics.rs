//! The metric `corelane_problems`, which counts the problems that `corelane status` lists.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::exposition::Page;
use crate::api::Problem;
use crate::service::{ControlPlane, PROBLEM_KINDS};

/// Minimum time between two refreshes, since each one calls all nodes.
const MIN_AGE: Duration = Duration::from_secs(1);
/// Age from which a list is outdated. A scrape that reports it would delay alerts by one interval.
const MAX_AGE: Duration = Duration::from_secs(5);
/// How long after the start of a refresh a scrape falls back to a list that is not outdated.
const SHORT_TIMEOUT: Duration = Duration::from_millis(250);
/// How long after the start of a refresh a scrape falls back to an outdated list. It covers the
/// timeouts of the calls to a frozen node.
const LONG_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Default)]
struct Listing {
    /// The latest problems, and the time at which they were collected.
    latest: Option<(Vec<Problem>, Instant)>,
    /// The start of the running refresh. There is one at a time, however many clients scrape.
    refresh_started: Option<Instant>,
}

/// Caches the cluster's list of problems for the `corelane_problems` metric, since collecting it
/// calls all nodes.
#[derive(Clone)]
pub(super) struct ProblemMetrics(watch::Sender<Listing>);

impl Default for ProblemMetrics {
    fn default() -> Self {
        Self(watch::Sender::new(Listing::default()))
    }
}

impl ProblemMetrics {
    pub(super) async fn render(&self, control: &Arc<ControlPlane>) -> String {
        let control = control.clone();
        self.refresh(move || control.problems()).await;
        let mut page = Page::default();
        let help = "Problems of the whole cluster, as `corelane status` on this node lists them.";
        page.family("corelane_problems", "gauge", help);
        let Some((problems, _)) = &self.0.borrow().latest else { return page.finish() };
        for kind in PROBLEM_KINDS {
            let count = problems.iter().filter(|problem| problem.kind == kind.name).count();
            page.sample("", &[("kind", kind.name), ("severity", kind.severity.name())], count);
        }
        page.finish()
    }

    /// Replaces the list with the result of `collect`, unless it is new or being replaced, and waits
    /// for that.
    async fn refresh(&self, collect: impl FnOnce() -> Vec<Problem> + Send + 'static) {
        let mut deadline = None;
        let is_started = self.0.send_if_modified(|listing| {
            let age = listing.latest.as_ref().map_or(Duration::MAX, |(_, at)| at.elapsed());
            if age < MIN_AGE {
                return false;
            }
            let is_started = listing.refresh_started.is_none();
            let timeout = if age < MAX_AGE { SHORT_TIMEOUT } else { LONG_TIMEOUT };
            deadline = Some(*listing.refresh_started.get_or_insert_with(Instant::now) + timeout);
            is_started
        });
        if is_started {
            let listing = self.0.clone();
            let collected = tokio::task::spawn_blocking(collect);
            tokio::spawn(async move {
                let latest = collected.await.ok().map(|problems| (problems, Instant::now()));
                listing.send_replace(Listing { latest, refresh_started: None });
            });
        }
        if let Some(deadline) = deadline {
            let mut listing = self.0.subscribe();
            let refreshed = listing.wait_for(|listing| listing.refresh_started.is_none());
            let _ = tokio::time::timeout_at(deadline, refreshed).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scrape_waits_for_a_slow_refresh_of_an_outdated_list() {
        let (metrics, outdated) = (ProblemMetrics::default(), Instant::now() - MAX_AGE);
        metrics.0.send_modify(|listing| listing.latest = Some((Vec::new(), outdated)));
        let collect = || {
            std::thread::sleep(2 * SHORT_TIMEOUT);
            Vec::new()
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let began = Instant::now();
        runtime.block_on(metrics.refresh(collect));
        let is_new = metrics.0.borrow().latest.as_ref().is_some_and(|(_, at)| *at > began);
        assert!(is_new || began.elapsed() >= LONG_TIMEOUT);
    }
}
