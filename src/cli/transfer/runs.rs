//! The schedules and unfinished runs in `cluster backup --all` and `cluster restore`. The file has
//! one page in each line.

use std::fmt::Write;

use controlplane::admin::task_backup::{EXPORT_RUNS, RESTORE_RUNS};
use controlplane::api::{CallError, Client, Rejection, Status};
use jobs::{ExportedRuns, RestoredRuns, RunRestoreStep, SkippedRuns};

use super::tasks::{fetch_when_room, post_with_retries};

/// A node's admin port, and its status.
pub(crate) struct RunClient<'a> {
    pub(crate) admin: &'a Client,
    pub(crate) status: &'a Status,
}

/// How a restore treats the schedules.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RunOptions {
    /// Whether the jobs that may run twice continue from the backup (`--runs`).
    pub(crate) continues: bool,
    /// Whether the backup has the documents of its jobs.
    pub(crate) has_documents: bool,
}

impl RunClient<'_> {
    /// The content of the file; empty if it is not needed, or the node runs an older release.
    pub(super) fn export(&self) -> Result<String, CallError> {
        let mut pages = String::new();
        let mut next = Some(String::new());
        let mut stale = None;

        while let Some(after) = next {
            let exported = fetch_when_room(self.admin, self.status, EXPORT_RUNS, &after);
            let exported: ExportedRuns = match exported {
                Err(CallError::NoRoute(_)) => return Ok(String::new()),
                exported => exported?,
            };

            if !exported.page.is_empty() {
                pages.extend([&exported.page, "\n"]);
            }
            next = exported.next;
            stale = stale.or(exported.stale);
        }

        if let Some(reason) = stale.filter(|_| !pages.is_empty()) {
            eprintln!("warning: the backup may lack the latest runs of jobs: {reason}");
        }
        Ok(pages)
    }

    /// Sets the time from which each schedule continues, and warns of the runs that this skips.
    /// Returns the pages for [`Self::restore_unfinished`].
    pub(crate) fn restore_schedules<'p>(
        &self,
        pages: &'p str,
        options: RunOptions,
    ) -> Result<Vec<&'p str>, CallError> {
        let RunOptions { continues, has_documents } = options;
        let expects_documents = has_documents || continues;
        let mut with_unfinished = Vec::new();

        for page in pages.lines() {
            let step =
                RunRestoreStep::Schedules { page: page.into(), continues, expects_documents };
            let restored = match self.call(&step) {
                Err(error) if is_older_release(&error) && !continues => {
                    eprintln!(
                        "warning: an older release schedules jobs; it skips the runs that came due \
                         since the backup, and does not name them"
                    );
                    break;
                }
                restored => restored?,
            };

            eprint!("{}", warnings(&restored.skipped));
            if continues && restored.unfinished > 0 {
                with_unfinished.push(page);
            }
        }
        Ok(with_unfinished)
    }

    /// Adds the runs that were unfinished, and returns their number.
    pub(super) fn restore_unfinished(&self, pages: &[&str]) -> Result<usize, CallError> {
        let mut runs = 0;

        for page in pages {
            let restored = self.call(&RunRestoreStep::Unfinished { page: (*page).into() })?;
            eprint!("{}", warnings(&restored.skipped));
            runs += restored.unfinished;
        }
        Ok(runs)
    }

    fn call(&self, step: &RunRestoreStep) -> Result<RestoredRuns, CallError> {
        post_with_retries(self.admin, self.status, RESTORE_RUNS, step)
    }
}

/// Whether the node or the scheduler cannot restore runs.
pub(super) fn is_older_release(error: &CallError) -> bool {
    matches!(error, CallError::NoRoute(_) | CallError::Refused(Rejection { status: 404, .. }))
}

fn warnings(skipped: &[SkippedRuns]) -> String {
    let mut text = String::new();

    // Writing to a `String` cannot fail.
    for SkippedRuns { job, from, to, requested } in skipped {
        if let Some(from) = from {
            let _ = writeln!(
                text,
                "warning: job {job} skips the runs that may have run after the backup; to start \
                 them: corelane job backfill {job} --from {from} --to {to}"
            );
        }
        if *requested > 0 {
            let _ = writeln!(
                text,
                "warning: job {job} skips its unfinished runs from `job run` ({requested})"
            );
        }
    }
    text
}
