//! Saves a standby's keys as an RDB file, before a full resync replaces them.

use std::path::PathBuf;

use replication::standby::SavedKeys;
use store::{DumpChunk, DumpError};

use crate::replication::backup::{Backup, BackupError};
use crate::replication::session::{Resources, backup_paths};

/// The file with the standby's last complete copy.
const COPY_FILE: &str = "before-resync.rdb";

#[derive(Default)]
pub(super) struct Saver {
    running: Option<Backup>,
    /// The request that waits for the running backup, whose result then no longer counts.
    requested: Option<SavedKeys>,
    /// The file of the last backup.
    pub(super) last_file: Option<PathBuf>,
}

impl Saver {
    pub(super) fn request(&mut self, keys: SavedKeys) {
        self.requested = Some(keys);
    }

    pub(super) fn add(&self, chunk: Result<DumpChunk, DumpError>) {
        if let Some(backup) = &self.running {
            backup.add(chunk);
        }
    }

    pub(super) fn wants_chunks(&self) -> bool {
        self.running.as_ref().is_some_and(Backup::wants_chunks)
    }

    /// Advances the backups, and returns the result of the last request once.
    pub(super) fn poll(
        &mut self,
        node: &mut Resources,
        map_id: u64,
    ) -> Option<Result<(), BackupError>> {
        if let Some(backup) = self.running.take_if(|backup| backup.is_finished()) {
            node.stores.dump(false);
            let result = backup.finish().map(|path| {
                tracing::warn!(file = %path.display(), "saved this cluster's keys, which the source's keys replace");
                self.last_file = Some(path);
            });
            return self.requested.is_none().then_some(result);
        }
        let path = match self.requested.take_if(|_| self.running.is_none())? {
            _ if node.stores.keys() == 0 => return Some(Ok(())),
            SavedKeys::Own => backup_paths(&node.data_dir, map_id).find(|path| !path.exists())?,
            SavedKeys::Copy => node.data_dir.join(COPY_FILE),
        };
        match Backup::start(path, node.stores.shared.shards.len(), node.stores.fields_expire()) {
            Ok(backup) => self.running = Some(backup),
            Err(error) => return Some(Err(error.into())),
        }
        node.stores.dump(true);
        None
    }
}
