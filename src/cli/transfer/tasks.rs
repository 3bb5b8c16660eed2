//! The tasks in `cluster backup --all` and `restore --all`. The file has a line with its
//! [`Summary`], and then one page of rows in each line.

use std::time::{Duration, Instant};

use controlplane::admin::task_backup::{EXPORT_TASKS, RESTORE_TASKS};
use controlplane::api::{CallError, Client, Status};
use jobs::{ExportedTasks, RestoredTasks, TaskCursor, TaskRestoreStep};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// How long a step of a restore is repeated, as during an election.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Summary {
    tasks: u64,
    last_run: u64,
}

/// The tasks of a backup, and the IDs of its finished ones.
#[derive(Debug, Default)]
pub(super) struct TaskFile {
    summary: Summary,
    /// One page in each line.
    pages: String,
}

impl TaskFile {
    /// Reads the content of the file, which is empty if the backup has none.
    pub(super) fn parse(mut content: String) -> Result<Self, serde_json::Error> {
        let Some(end) = content.find('\n') else { return Ok(Self::default()) };

        let summary = serde_json::from_str(&content[..end])?;
        content.drain(..=end);
        Ok(Self { summary, pages: content })
    }

    /// The content of the file; empty if it is not needed.
    pub(super) fn into_content(mut self) -> String {
        if !self.is_empty() {
            self.pages.insert_str(0, &format!("{}\n", serde_json::json!(self.summary)));
        }
        self.pages
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    pub(super) fn tasks(&self) -> u64 {
        self.summary.tasks
    }

    fn checksum(&self) -> String {
        hex::encode(Sha256::digest(&self.pages))
    }
}

/// A number of tasks, for messages.
pub(super) fn counted(tasks: u64) -> String {
    format!("{tasks} {}", if tasks == 1 { "task" } else { "tasks" })
}

/// A node's admin port, and its status.
pub(super) struct TaskClient<'a> {
    pub(super) admin: &'a Client,
    pub(super) status: &'a Status,
}

impl TaskClient<'_> {
    pub(super) fn export(&self) -> Result<TaskFile, CallError> {
        let mut file = TaskFile::default();
        let mut next = Some(TaskCursor::Start);
        let mut stale = None;

        while let Some(cursor) = next {
            let page = fetch_when_room(self.admin, self.status, EXPORT_TASKS, &cursor);
            let page: ExportedTasks = match page {
                Err(CallError::NoRoute(_)) => {
                    eprintln!(
                        "warning: the node runs an older release, so the backup has no tasks"
                    );
                    return Ok(TaskFile::default());
                }
                page => page?,
            };

            if !page.rows.is_empty() {
                file.pages.extend([&page.rows, "\n"]);
            }
            file.summary.tasks += page.tasks;
            file.summary.last_run = file.summary.last_run.max(page.last_run);
            next = page.next;
            stale = stale.or(page.stale);
        }

        if let Some(reason) = stale.filter(|_| !file.is_empty()) {
            eprintln!("warning: the backup may lack the latest changes of tasks: {reason}");
        }
        Ok(file)
    }

    /// Keeps new runs from taking the numbers of the tasks, so that a later restore can add these.
    pub(super) fn reserve(&self, file: &TaskFile) {
        let step = TaskRestoreStep::Reserve { last_run: file.summary.last_run };

        // An older node cannot, and a later `restore --tasks` checks the numbers anyway.
        let _ = self.call(&step);
    }

    /// Like [`Self::reserve`], but fails unless the tasks can be restored.
    pub(super) fn begin(&self, file: &TaskFile) -> Result<(), CallError> {
        let last_run = file.summary.last_run;
        self.call(&TaskRestoreStep::Begin { backup: file.checksum(), last_run }).map(drop)
    }

    /// Adds the tasks that no earlier restore has added, and returns their number. They wait for
    /// [`Self::finish`].
    pub(super) fn import(&self, file: &TaskFile) -> Result<u64, CallError> {
        let backup = file.checksum();
        let mut tasks = 0;

        for (rows, page) in file.pages.lines().zip(0..) {
            let step = TaskRestoreStep::Import { backup: backup.clone(), page, rows: rows.into() };
            tasks += self.call(&step)?.tasks;
        }
        Ok(tasks)
    }

    /// Lets the imported tasks start.
    pub(super) fn finish(&self, file: &TaskFile) -> Result<RestoredTasks, CallError> {
        self.call(&TaskRestoreStep::Finish { backup: file.checksum() })
    }

    fn call(&self, step: &TaskRestoreStep) -> Result<RestoredTasks, CallError> {
        post_with_retries(self.admin, self.status, RESTORE_TASKS, step)
    }
}

/// Requests a part of a backup, and repeats that while the node has no memory for the response.
pub(super) fn fetch_when_room<T: DeserializeOwned>(
    admin: &Client,
    status: &Status,
    path: &str,
    request: &impl Serialize,
) -> Result<T, CallError> {
    const TOO_MANY_REQUESTS: u16 = 429;
    let deadline = Instant::now() + RETRY_TIMEOUT;

    loop {
        match admin.post_with(status.token_file.clone(), path, request) {
            Err(CallError::Refused(it))
                if it.status == TOO_MANY_REQUESTS && Instant::now() < deadline =>
            {
                std::thread::sleep(RETRY_INTERVAL);
            }
            result => return result,
        }
    }
}

/// Sends a step of a restore, and repeats it while the node cannot serve it yet.
pub(super) fn post_with_retries<T: DeserializeOwned>(
    admin: &Client,
    status: &Status,
    path: &str,
    step: &impl Serialize,
) -> Result<T, CallError> {
    let deadline = Instant::now() + RETRY_TIMEOUT;

    loop {
        match admin.post_with(status.token_file.clone(), path, step) {
            Err(CallError::Refused(it)) if !it.is_final && Instant::now() < deadline => {
                std::thread::sleep(RETRY_INTERVAL);
            }
            Err(CallError::NoRoute(_)) => {
                return Err(CallError::NoRoute("the node runs an older release".into()));
            }
            result => return result,
        }
    }
}
