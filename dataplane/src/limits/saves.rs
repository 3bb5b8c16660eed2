//! Gathers the records that the shards save, and writes them to the quota file or, after an
//! upgrade, to the new process.

use shards::time::{Nanos, Now};

use super::LOG_TARGET;
use super::file::QuotaFile;
use super::handover::Handover;

/// How long records wait for those of the other shards, which save at about the same time.
const GATHER_TIME: Nanos = Nanos(50 * Nanos::MILLISECOND.0);

pub(super) struct Saves {
    file: Option<QuotaFile>,
    handover: Option<Handover>,
    records: Vec<u8>,
    /// When `records` are written.
    due: Option<Nanos>,
    /// Whether all records wait for [`Self::hand_over`].
    is_held: bool,
}

impl Saves {
    pub(super) fn new(file: Option<QuotaFile>) -> Self {
        Self { file, handover: None, records: Vec::new(), due: None, is_held: false }
    }

    pub(super) fn has_file(&self) -> bool {
        self.file.is_some()
    }

    pub(super) fn add(&mut self, records: &[u8], now: Nanos) {
        if !records.is_empty() && (self.file.is_some() || self.handover.is_some() || self.is_held) {
            self.records.extend_from_slice(records);
            // The new process of an upgrade may read the usage at any moment.
            let delay = if self.handover.is_some() { Nanos(0) } else { GATHER_TIME };
            self.due.get_or_insert(now.after(delay));
        }
    }

    pub(super) fn deadline(&self) -> Option<Nanos> {
        self.due.filter(|_| !self.is_held)
    }

    pub(super) fn write_if_due(&mut self, now: Now) {
        self.file.iter_mut().for_each(|file| file.follow_clock(now));

        if self.deadline().is_some_and(|due| now.mono >= due) {
            self.write(now);
        }
    }

    fn write(&mut self, now: Now) {
        if self.due.take().is_none() {
            return;
        }
        if let Some(file) = &mut self.file {
            file.save(std::mem::take(&mut self.records), now.wall_us);
        } else if let Some(Err(error)) = self.handover.as_mut().map(|it| it.append(&self.records)) {
            tracing::warn!(target: LOG_TARGET, %error, "further usage of quotas is not passed to the new process");
            self.handover = None;
        }
        self.records.clear();
    }

    /// Keeps all further records for [`Self::hand_over`].
    pub(super) fn hold(&mut self) {
        self.is_held = true;
    }

    /// Writes the held records and all further ones to `handover`. The quota file must be closed.
    pub(super) fn hand_over(&mut self, handover: Handover, now: Now) {
        (self.handover, self.is_held) = (Some(handover), false);
        self.write(now);
    }

    /// Writes the remaining records, and waits until the quota file is on disk. Returns whether
    /// the file has all records.
    pub(super) fn close_file(&mut self, now: Now) -> bool {
        self.file.iter_mut().for_each(|file| file.follow_clock(now));
        self.write(now);
        self.file.take().is_some_and(QuotaFile::close)
    }
}
