//! Restores a backup that exceeds one request.
//!
//! The client uploads its text in parts, and then asks for one page of documents after the other. So
//! independent jobs spread over many Raft entries, and the client knows how far a failure has come.

use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use base::room::{self, Need};
use documents::configuration::plan::{MAX_BACKUP_BYTES, PlanError};
use documents::configuration::{RestorePages, Writer};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::identity::IdentityPlan;
use super::{Backup, ControlPlane, WriteError, WriteMode, lock};
use crate::api::Written;

/// Time without a request after which an upload is dropped.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);

/// A request of a restore in pages.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct PageRequest {
    /// A random number that identifies the upload. A node keeps only the latest one.
    pub upload: u64,
    /// What to do.
    pub step: PageStep,
}

/// A step of a restore in pages.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub enum PageStep {
    /// Adds the next part of the backup's JSON.
    Upload {
        /// The number of bytes in the earlier parts.
        offset: u64,
        /// The part.
        text: String,
    },
    /// Reports what the page with this number, from 0, would change.
    Preview(usize),
    /// Restores the next page.
    Restore,
}

/// The result of a [`PageStep`].
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RestoredPage {
    /// The changes of the page, without the texts of their documents.
    pub written: Written,
    /// The number of jobs on later pages.
    pub remaining: usize,
}

enum Content {
    Text(String),
    Parsed(Backup),
}

struct Upload {
    id: u64,
    content: Content,
    /// Decided before the first page, since it depends on the cluster's own documents.
    identity: Option<IdentityPlan>,
    last_used: Instant,
}

/// The backup that a client is restoring in pages.
#[derive(Default)]
pub(super) struct UploadSlot(Arc<Mutex<Option<Upload>>>);

fn unknown_upload() -> WriteError {
    let reason =
        "this node lacks the uploaded backup: it has restarted, or another restore has begun";
    WriteError::Plan(PlanError::Missing(reason.into()))
}

/// Frees the memory of the upload `id` once its client has gone.
async fn expire(slot: Weak<Mutex<Option<Upload>>>, id: u64) {
    loop {
        tokio::time::sleep(IDLE_TIMEOUT).await;
        let Some(slot) = slot.upgrade() else { return };
        // A step holds the lock, and must not block this thread.
        let Ok(mut upload) = slot.try_lock() else { continue };

        upload.take_if(|it| it.last_used.elapsed() >= IDLE_TIMEOUT);
        if upload.as_ref().is_none_or(|it| it.id != id) {
            return;
        }
    }
}

impl Content {
    fn append(&mut self, offset: u64, part: &str) -> Result<(), WriteError> {
        match self {
            Self::Text(text) if text.len() as u64 != offset => Err(unknown_upload()),
            Self::Text(_) if offset + part.len() as u64 > MAX_BACKUP_BYTES => {
                Err(WriteError::Refused("a backup may have 4 GiB".into()))
            }
            Self::Text(text) => {
                text.push_str(part);
                Ok(())
            }
            Self::Parsed(_) => Err(unknown_upload()),
        }
    }

    fn backup(&mut self) -> Result<&Backup, WriteError> {
        match self {
            Self::Parsed(backup) => Ok(backup),
            Self::Text(text) if !room::has(Need::Write, text.len()) => Err(WriteError::Refused(
                "the node has no memory left to read this backup; see `corelane status --budgets`"
                    .into(),
            )),
            Self::Text(text) => {
                let parsed = serde_json::from_str(text);
                let invalid = |error| WriteError::Refused(format!("the uploaded backup: {error}"));

                *self = Self::Parsed(parsed.map_err(invalid)?);
                self.backup()
            }
        }
    }
}

impl ControlPlane {
    /// Carries out a step of a restore in pages.
    pub(crate) fn restore_in_pages(
        self: &Arc<Self>,
        writer: &Writer,
        request: &PageRequest,
    ) -> Result<RestoredPage, WriteError> {
        let id = request.upload;
        let mut slot = lock(&self.upload.0);

        if matches!(request.step, PageStep::Upload { offset: 0, .. }) {
            let content = Content::Text(String::new());
            *slot = Some(Upload { id, content, identity: None, last_used: Instant::now() });
            tokio::spawn(expire(Arc::downgrade(&self.upload.0), id));
        }
        let upload = slot.as_mut().filter(|it| it.id == id).ok_or_else(unknown_upload)?;

        let page = match &request.step {
            PageStep::Upload { offset, text } => {
                upload.content.append(*offset, text).map(|()| RestoredPage::default())
            }
            PageStep::Preview(index) => {
                upload.content.backup().and_then(|it| self.preview_page(writer, it, *index))
            }
            PageStep::Restore => self.restore_page(writer, upload),
        };
        upload.last_used = Instant::now();

        // A restore follows the preview of the first page, even if that is the only one.
        let is_preparation = matches!(request.step, PageStep::Upload { .. } | PageStep::Preview(0));
        let goes_on = page.as_ref().is_ok_and(|page| is_preparation || page.remaining > 0);
        if !goes_on {
            *slot = None;
        }
        page
    }

    fn preview_page(
        &self,
        writer: &Writer,
        backup: &Backup,
        index: usize,
    ) -> Result<RestoredPage, WriteError> {
        let current = self.known();
        let pages = RestorePages::new(&current, &backup.state);
        let state = pages.state(index);

        let written = match index {
            0 => self.preview_restore(writer, &backup.with_state(state).without_texts())?,
            _ => self.write_documents(writer, &state, WriteMode::Check)?,
        };
        Ok(RestoredPage { written, remaining: pages.jobs_after(index) })
    }

    fn restore_page(
        self: &Arc<Self>,
        writer: &Writer,
        upload: &mut Upload,
    ) -> Result<RestoredPage, WriteError> {
        let backup = upload.content.backup()?;
        let identity = upload.identity.take().map_or_else(|| self.plan_identity(backup), Ok)?;

        let current = self.known();
        let pages = RestorePages::new(&current, &backup.state);
        let mut written = self.restore_with_jobs(writer, &backup.with_state(pages.state(0)))?;

        let remaining = pages.jobs_after(0);
        match remaining {
            0 => written.warnings.extend(self.restore_identity(identity)?),
            _ => upload.identity = Some(identity),
        }
        Ok(RestoredPage { written, remaining })
    }
}
