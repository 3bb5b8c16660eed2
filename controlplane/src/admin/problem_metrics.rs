//! The metric `corelane_problems`, which counts the problems that `corelane status` lists.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::Semaphore;

use super::exposition::Page;
use crate::api::Problem;
use crate::service::{ControlPlane, PROBLEM_KINDS};

/// How long a scrape waits for other nodes. After that it reports the previous list, so that a
/// frozen node delays no scrape for long.
const TIMEOUT: Duration = Duration::from_millis(250);

/// Minimum time between two refreshes, since each one calls all nodes.
const MIN_AGE: Duration = Duration::from_secs(1);

/// The problems that `corelane status` reports, and the time at which they were collected.
type Listing = (Vec<Problem>, Instant);

/// Caches the cluster's list of problems for the `corelane_problems` metric, since collecting it
/// calls all nodes.
#[derive(Clone)]
pub(super) struct ProblemMetrics {
    latest: Arc<Mutex<Option<Listing>>>,
    /// Allows one refresh at a time, however many clients scrape.
    refresh: Arc<Semaphore>,
}

impl Default for ProblemMetrics {
    fn default() -> Self {
        Self { latest: Arc::default(), refresh: Arc::new(Semaphore::new(1)) }
    }
}

impl ProblemMetrics {
    pub(super) async fn render(&self, control: &Arc<ControlPlane>) -> String {
        let is_fresh = lock(&self.latest).as_ref().is_some_and(|(_, at)| at.elapsed() < MIN_AGE);
        if !is_fresh && let Ok(permit) = self.refresh.clone().try_acquire_owned() {
            let (control, latest) = (control.clone(), self.latest.clone());
            let refresh = tokio::task::spawn_blocking(move || {
                let problems = control.status_with_problems().problems.unwrap_or_default();
                *lock(&latest) = Some((problems, Instant::now()));
                drop(permit);
            });
            let _ = tokio::time::timeout(TIMEOUT, refresh).await;
        }
        let mut page = Page::default();
        let help = "Problems of the whole cluster, as `corelane status` on this node lists them.";
        page.family("corelane_problems", "gauge", help);
        let Some((problems, _)) = &*lock(&self.latest) else { return page.finish() };
        for kind in PROBLEM_KINDS {
            let count = problems.iter().filter(|problem| problem.kind == kind.name).count();
            page.sample("", &[("kind", kind.name), ("severity", kind.severity.name())], count);
        }
        page.finish()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
