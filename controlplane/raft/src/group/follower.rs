//! Passes the leader's entries and snapshots to openraft, if the node's memory has room for them.

use std::io;
use std::time::{Duration, Instant};

use openraft::EntryPayload;
use openraft::errors::RaftError;
use openraft::raft::AppendEntriesRequest;

use super::Group;
use crate::compaction::applied_index;
use crate::config::HEARTBEAT_MS;
use crate::disk_space::Message;
use crate::footprint::{Footprint, FootprintEstimator, always_fits};
use crate::memory_check::{self, HeldBytes, Shortage};
use crate::messages::AppendResponse;
use crate::network::{decode_request, decode_snapshot};
use crate::snapshot::{Content, Snapshot, SnapshotData, SnapshotHandle};
use crate::types::{Entry, TypeConfig};
use crate::wire::Wire;

/// Why a follower has not taken entries or a snapshot.
#[derive(Debug, thiserror::Error)]
pub(super) enum FollowError {
    #[error(transparent)]
    Unreadable(#[from] io::Error),
    #[error(transparent)]
    NoRoom(#[from] Shortage),
    #[error(transparent)]
    Stopped(#[from] Box<RaftError<TypeConfig>>),
}

impl Group {
    /// Checks that the memory has room to receive a message, possibly after a compaction.
    pub(super) async fn check_memory(&self, message: Message) -> Result<(), Shortage> {
        let mut held = HeldBytes::default();
        match message {
            Message::Heartbeat => {}
            Message::Entries(_) => {
                memory_check::wait_for_room(&self.log).await;
                held.unapplied = self.log.bytes_after(applied_index(&self.raft)) as u64;
            }
            Message::Snapshot(_) => {
                let (_, machine) = &self.files;
                held.replaceable = (machine.snapshot_bytes() + self.log.bytes()) as u64;
            }
        }

        self.memory.admit_size(message, held, Instant::now())
    }

    /// Handles entries or a heartbeat.
    pub(super) async fn append(&self, body: Vec<u8>) -> Result<Vec<u8>, FollowError> {
        let request: AppendEntriesRequest<TypeConfig> = decode_request(&body)?;
        let bytes = body.len();
        drop(body);

        if !request.entries.is_empty() {
            let admitted = self.admit_entries(&request.entries, bytes);
            admitted.inspect_err(|_| self.last_contact.receive())?;
        }

        let appended = self.raft.append_entries(request).await.map_err(Box::new)?;
        let appended = AppendResponse::from(appended);
        if !matches!(appended, AppendResponse::HigherVote(_)) {
            self.last_contact.receive();
        }

        // openraft answers heartbeats during a write, so the leader would count on a stalled disk.
        if matches!(appended, AppendResponse::Success) {
            self.log_health.wait_while_stalled(Duration::from_millis(HEARTBEAT_MS)).await;
        }
        Ok(appended.to_bytes())
    }

    /// Checks that the state has room to grow by `entries`, whose message had `bytes`.
    fn admit_entries(&self, entries: &[Entry], bytes: usize) -> Result<(), Shortage> {
        let (_, machine) = &self.files;
        let applied = applied_index(&self.raft);
        let estimator =
            machine.estimator.filter(|_| !always_fits(bytes + self.log.bytes_after(applied)));

        let added = footprint_of(entries, estimator);
        let growth = || {
            let current = machine.footprint();
            let unapplied = footprint_of(&self.log.entries_after(applied), estimator);

            current.growth_to(current + unapplied + added)
        };

        let message = Message::Entries(bytes as u64);
        self.memory.admit_entries(message, added.resident, growth, Instant::now())
    }

    /// Handles a snapshot, whose message had `bytes`.
    pub(super) async fn install_snapshot(
        &self,
        body: Content,
        bytes: usize,
    ) -> Result<Vec<u8>, FollowError> {
        let (_, machine) = &self.files;
        let estimator = machine.estimator.filter(|_| !always_fits(bytes));

        let read = tokio::task::spawn_blocking(move || {
            let (vote, received) = decode_snapshot(body)?;
            let estimate = estimator.map(|it| received.snapshot.peek(|from| it.of_snapshot(from)));

            io::Result::Ok((vote, received, estimate.transpose()?))
        });
        let (vote, Snapshot { meta, snapshot }, next) = read.await.map_err(io::Error::from)??;

        let growth = next.map(|next| machine.footprint().growth_to(next)).unwrap_or_default();
        self.memory.admit_snapshot(Message::Snapshot(bytes as u64), growth, Instant::now())?;

        let handle = SnapshotHandle { meta, snapshot: SnapshotData::Received(snapshot) };
        let installed = self.raft.install_full_snapshot(vote, handle).await;
        let response = installed.map_err(|fatal| Box::new(RaftError::Fatal(fatal)))?;
        Ok(response.to_bytes())
    }
}

/// What `entries` add to the state; nothing without an estimator.
fn footprint_of(entries: &[Entry], estimator: Option<&dyn FootprintEstimator>) -> Footprint {
    let Some(estimator) = estimator else { return Footprint::default() };

    let footprints = entries.iter().map(|entry| match &entry.payload {
        EntryPayload::Normal(command) => estimator.of_command(&command.0),
        _ => Footprint::default(),
    });
    footprints.sum()
}
