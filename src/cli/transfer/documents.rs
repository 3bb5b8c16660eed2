//! Sends the documents of a backup to a node: in one request if they fit, and otherwise in pages.

use controlplane::api::{CallError, Client, Rejection, Status, Written};
use controlplane::{Backup, PageRequest, PageStep, RestoredPage};
use documents::resources::MAX_FILE;

use crate::cli::client::error_message;

const RESTORE: &str = "/api/v1/cluster/restore";
const PREVIEW: &str = "/api/v1/cluster/restore/preview";
const PAGES: &str = "/api/v1/cluster/restore/pages";

/// Room for the field that a preview adds to a backup.
const PREVIEW_FIELD_BYTES: usize = 64;
/// The largest backup that a node accepts in one request.
const MAX_REQUEST_BYTES: usize = 2 * MAX_FILE as usize - PREVIEW_FIELD_BYTES;
/// Size of an uploaded part. Its escapes at most double it, so that a request has under 64 MiB.
const PART_BYTES: usize = 31 << 20;

/// Why the documents of a backup are not restored, or not all of them.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DocumentError {
    #[error("{0}")]
    Failed(String),
    #[error(transparent)]
    Encoding(#[from] serde_json::Error),
    #[error("the backup exceeds one request, and the node runs an older release; upgrade it")]
    OldNode,
    #[error("{cause}\nat least {restored} documents are restored, and up to {remaining} are not")]
    Incomplete { cause: String, restored: usize, remaining: usize },
}

impl From<CallError> for DocumentError {
    fn from(error: CallError) -> Self {
        Self::Failed(error_message(error))
    }
}

/// A node's admin port, its status, and the backup whose documents it is to get.
pub(crate) struct DocumentClient<'a> {
    admin: &'a Client,
    status: &'a Status,
    backup: &'a Backup,
    /// The ID under which the node has the backup, if that exceeds one request.
    upload: Option<u64>,
}

impl<'a> DocumentClient<'a> {
    /// Uploads the backup if it exceeds one request. That changes no document.
    pub(crate) fn prepare(
        admin: &'a Client,
        status: &'a Status,
        backup: &'a Backup,
    ) -> Result<Self, DocumentError> {
        let json = serde_json::to_string(backup)?;
        let upload = (json.len() > MAX_REQUEST_BYTES).then(net::runtime::random);
        let client = Self { admin, status, backup, upload };

        if let Some(upload) = upload {
            client.send(upload, &json)?;
        }
        Ok(client)
    }

    /// Replaces the node's documents with those of the backup.
    pub(crate) fn restore(&self) -> Result<Written, DocumentError> {
        let Some(upload) = self.upload else { return Ok(self.post(RESTORE, self.backup)?) };
        eprintln!("warning: the backup is restored in pages, without its history of revisions");

        let mut response = self.step(upload, PageStep::Restore);
        // The node drops an idle upload, and the tasks may have taken long.
        if matches!(response, Err(CallError::Refused(Rejection { status: 404, .. }))) {
            self.send(upload, &serde_json::to_string(self.backup)?)?;
            response = self.step(upload, PageStep::Restore);
        }

        let mut all = Written::default();
        let mut remaining = None;
        let cause = loop {
            let page = match response {
                Ok(page) => page,
                Err(error) => break error_message(error),
            };

            merge(&mut all, page.written);
            if page.remaining == 0 {
                return Ok(all);
            }
            if remaining.replace(page.remaining).is_some_and(|before| before <= page.remaining) {
                break "the jobs change during the restore".into();
            }
            response = self.step(upload, PageStep::Restore);
        };

        let remaining = remaining.unwrap_or_else(|| self.backup.documents());
        Err(DocumentError::Incomplete { cause, restored: all.documents.len(), remaining })
    }

    /// Reports what [`Self::restore`] would do.
    pub(crate) fn preview(&self) -> Result<Written, DocumentError> {
        self.preview_pages(usize::MAX)
    }

    /// Fails if the node would refuse to begin [`Self::restore`].
    pub(crate) fn check(&self) -> Result<(), DocumentError> {
        self.preview_pages(1).map(drop)
    }

    fn preview_pages(&self, max_pages: usize) -> Result<Written, DocumentError> {
        let mut all = Written::default();
        // A node with `--config` keeps its documents.
        if self.status.read_only.is_some() && self.backup.documents() == 0 {
            return Ok(all);
        }
        let Some(upload) = self.upload else {
            return Ok(self.post(PREVIEW, &self.backup.clone().without_texts())?);
        };

        for index in 0..max_pages {
            let page = self.step(upload, PageStep::Preview(index))?;
            merge(&mut all, page.written);
            if page.remaining == 0 {
                break;
            }
        }
        Ok(all)
    }

    fn send(&self, upload: u64, json: &str) -> Result<(), DocumentError> {
        let mut start = 0;
        while start < json.len() {
            let end = json.floor_char_boundary(start + PART_BYTES);
            let part = PageStep::Upload { offset: start as u64, text: json[start..end].into() };

            match self.step(upload, part) {
                Err(CallError::NoRoute(_)) => return Err(DocumentError::OldNode),
                response => response?,
            };
            start = end;
        }
        Ok(())
    }

    fn step(&self, upload: u64, step: PageStep) -> Result<RestoredPage, CallError> {
        self.admin.post_with(self.status.token_file.clone(), PAGES, &PageRequest { upload, step })
    }

    fn post(&self, path: &str, backup: &Backup) -> Result<Written, CallError> {
        self.admin.post_with(self.status.token_file.clone(), path, backup)
    }
}

/// Adds the result of a page to that of the earlier ones.
fn merge(all: &mut Written, page: Written) {
    all.revision = page.revision;
    all.documents.extend(page.documents);
    all.rebalancing.extend(page.rebalancing);

    for warning in page.warnings {
        if all.warnings.iter().all(|earlier| earlier.text != warning.text) {
            all.warnings.push(warning);
        }
    }
}
