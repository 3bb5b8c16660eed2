//! Fetches lists of jobs, runs and tasks from the scheduler in pages for which the node has room.

use axum::http::StatusCode;
use base::room::{self, Need, Reservation, STEP_BYTES};
use jobs::{JobError, JobList, JobQueries, RunFilter, RunList};

use crate::response::{NoRoom, ResponseBuffer};

pub(super) const MAX_PAGE_SIZE: usize = 1_000;
/// Size above which a page only saves time, and so must not take the room of keys.
const SHORT_PAGE_SIZE: usize = 125;
/// The peak of a listed job with its last run. The scheduler's reply is a tree of JSON values.
const BYTES_PER_ITEM: usize = 2 * BYTES_PER_RUN;
const BYTES_PER_RUN: usize = 3 << 10;
/// The number of waiting and failed tasks after which the scheduler ends a list of all runs.
const MAX_LISTED_TASKS: usize = 10_000;

impl From<NoRoom> for JobError {
    fn from(error: NoRoom) -> Self {
        Self { status: StatusCode::TOO_MANY_REQUESTS.as_u16(), message: error.to_string() }
    }
}

/// A page from the scheduler.
pub(super) struct Fetched<T> {
    pub(super) page: T,
    /// The size for which the scheduler was asked.
    pub(super) limit: usize,
}

/// Fetches a page of up to `limit` items, or a shorter one if this node or the scheduler lacks room.
pub(super) async fn fetch_page<T, F: Future<Output = Result<T, JobError>>>(
    mut limit: usize,
    fetch: impl Fn(usize) -> F,
) -> Result<Fetched<T>, JobError> {
    loop {
        let bytes = limit * BYTES_PER_ITEM;
        let is_smallest = bytes < STEP_BYTES;
        let need = if limit > SHORT_PAGE_SIZE { Need::Spare } else { Need::Work };
        let reservation =
            if is_smallest { Some(Reservation::default()) } else { Reservation::new(need, bytes) };

        if let Some(_reservation) = reservation {
            match fetch(limit).await {
                Err(error) if is_no_room(&error) && !is_smallest => {}
                result => return Ok(Fetched { page: result?, limit }),
            }
        }
        limit /= 2;
    }
}

fn is_no_room(error: &JobError) -> bool {
    error.status == StatusCode::TOO_MANY_REQUESTS
}

/// Returns the JSON of `empty` with all jobs.
pub(super) async fn all_jobs(jobs: &JobQueries, empty: &JobList) -> Result<Vec<u8>, JobError> {
    let mut buffer = ResponseBuffer::default();
    buffer.begin_list(empty)?;

    let mut after = None;
    loop {
        let fetched = fetch_page(MAX_PAGE_SIZE, |limit| jobs.job_page(after.clone(), limit)).await;
        let Fetched { mut page, limit } = match fetched {
            // The scheduler of an earlier release has no pages.
            Err(error) if error.status == StatusCode::NOT_IMPLEMENTED && after.is_none() => {
                Fetched { page: jobs.unpaged_jobs().await?, limit: usize::MAX }
            }
            fetched => fetched?,
        };

        page.iter().try_for_each(|job| buffer.element(job))?;
        if page.len() < limit {
            break;
        }
        after = page.pop().map(|job| job.name);
    }

    // Only known now: the first page may have waited for an election in vain.
    buffer.end_list(&[("stale", jobs.staleness().into())])?;
    Ok(buffer.finish_line())
}

/// Returns the [`RunList`] of one job, or of all jobs, in JSON.
pub(super) async fn all_runs(jobs: &JobQueries, job: Option<String>) -> Result<Vec<u8>, JobError> {
    // The scheduler asks for the exact size, but it may run on another node.
    if room::has(Need::Work, MAX_LISTED_TASKS * BYTES_PER_RUN) {
        match jobs.runs(job.clone()).await {
            Ok(runs) => {
                return Ok(ResponseBuffer::json(&RunList::unpaged(runs, jobs.staleness()))?);
            }
            Err(error) if is_no_room(&error) => {}
            Err(error) => return Err(error),
        }
    }

    runs_from_pages(jobs, job).await
}

/// Like [`all_runs`], with little more memory than the text. It fails if there are too many tasks, since
/// the pages reach older runs only through all of those.
async fn runs_from_pages(jobs: &JobQueries, job: Option<String>) -> Result<Vec<u8>, JobError> {
    let mut buffer = ResponseBuffer::default();
    buffer.begin_list(&RunList::default())?;

    let mut before = None;
    let mut tasks = 0;
    loop {
        let filter = |limit| RunFilter { job: job.clone(), before, limit, ..RunFilter::default() };
        let page = fetch_page(MAX_PAGE_SIZE, |limit| jobs.run_page(filter(limit))).await?.page;

        for run in &page.runs {
            buffer.element(run)?;
            tasks += usize::from(run.cause == "task");

            if tasks == MAX_LISTED_TASKS {
                return Err(NoRoom.into());
            }
        }

        before = page.next;
        if before.is_none() {
            break;
        }
    }

    buffer.end_list(&[("stale", jobs.staleness().into())])?;
    Ok(buffer.finish_line())
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use futures_util::FutureExt;

    use super::*;
    use crate::response::tests::on_full_node;

    /// The size of the page from a scheduler that has room for `max_items`.
    fn fetched_size(max_items: usize) -> Result<usize, JobError> {
        let fetch = |limit| ready(if limit <= max_items { Ok(limit) } else { Err(NoRoom.into()) });

        fetch_page(MAX_PAGE_SIZE, fetch).now_or_never().unwrap().map(|fetched| fetched.page)
    }

    #[test]
    fn a_page_shrinks_until_this_node_and_the_scheduler_have_room() {
        assert_eq!(fetched_size(MAX_PAGE_SIZE), Ok(MAX_PAGE_SIZE));
        assert_eq!(fetched_size(300), Ok(250));
        assert_eq!(on_full_node(|| fetched_size(MAX_PAGE_SIZE)), Ok(7));
        assert_eq!(fetched_size(0), Err(NoRoom.into()));
    }
}
