//! A shard's part in `corelane cluster verify`: it writes or awaits the marker, and dumps its keys
//! as of that position.
//!
//! ```text
//! Prepare --> Waiting --the marker is applied--------------> Dumping --Read, Read, ...--> Idle
//!                \--Mark--> Marking --the marker is written--/
//! ```

#![forbid(unsafe_code)]

use replication::verification::Marker;
use shards::command::{Availability, Shard};
use shards::ids::{ClientId, SlotId};
use shards::time::{Nanos, Now};
use store::journal::SlotRange;
use store::{DumpChunk, DumpError, Store};

use crate::replication::port::Mode;

/// The client ID of the dump, which no real client reaches.
const DUMP_CLIENT: ClientId = ClientId(u64::MAX);
/// Time without a request after which a shard stops waiting for the marker.
const WAITING_TIMEOUT: Nanos = Nanos(15 * Nanos::SECOND.0);
/// Like [`WAITING_TIMEOUT`], after the marker. The caller reads one shard after the other.
const MARKED_TIMEOUT: Nanos = Nanos(45 * Nanos::SECOND.0);
/// Maximum size of a changing value that a shard copies in one step, unless the user allows more.
const MAX_COPY_BYTES: usize = 1 << 20;

/// Why a node has no digests of its keys.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VerifyError {
    /// The shard is prepared for another verification.
    #[error("another verification is running")]
    Busy,
    /// The shard is not prepared for this verification, or no longer.
    #[error("its role in the cache has changed")]
    Interrupted,
    /// The shard cannot write the marker.
    #[error("it takes no writes")]
    NotWritable,
    /// The marker has not arrived in time.
    #[error("it has not reached the primary's position in time")]
    Behind,
    /// The dump has not ended in time.
    #[error("reading the keys takes too long")]
    Timeout,
    /// A shard has not responded.
    #[error("a shard does not respond")]
    Stalled,
    /// The dump has failed.
    #[error(transparent)]
    Dump(#[from] DumpError),
    /// The node has no room to decode a value.
    #[error("it has too little free memory to read its largest value")]
    NoRoom,
    /// The dump does not decode.
    #[error("its keys cannot be decoded")]
    Undecodable,
}

impl VerifyError {
    /// The slot of the large value whose change has caused this error, if one has.
    pub fn changed_slot(&self) -> Option<u16> {
        match self {
            Self::Dump(DumpError::LargeValueChanged(slot)) => Some(*slot),
            _ => None,
        }
    }
}

/// A request of a [`super::Verifier`] to one shard.
#[derive(Clone, Debug)]
pub(super) enum Request {
    Prepare {
        copies_large_values: bool,
    },
    /// Makes the home of the first slot write the marker, for as many of the slots as it can.
    Mark(SlotRange),
    Read,
    End,
}

/// A chunk of a shard's dump.
#[derive(Debug)]
pub(super) struct MarkedChunk {
    pub(super) marker: Marker,
    /// The number of the marker's slots that the shard owns.
    pub(super) own_slots: usize,
    pub(super) chunk: DumpChunk,
}

/// Only [`Request::Read`] can have a chunk.
pub(super) type Response = Result<Option<MarkedChunk>, VerifyError>;

#[derive(Debug, Default)]
enum Stage {
    #[default]
    Unprepared,
    Waiting,
    Marking(SlotRange),
    Dumping {
        marker: Marker,
        own_slots: usize,
    },
    Failed(DumpError),
    /// The shard owns none of the marker's slots, or has dumped them.
    Idle,
}

/// The verification that a shard takes part in, if any.
#[derive(Debug, Default)]
pub(super) struct Verification {
    id: u64,
    last_request: Nanos,
    copies_large_values: bool,
    stage: Stage,
}

impl Verification {
    pub(super) fn is_prepared(&self) -> bool {
        !matches!(self.stage, Stage::Unprepared)
    }

    pub(super) fn respond(
        &mut self,
        id: u64,
        request: &Request,
        shard: &mut Shard,
        mode: Mode,
        now: Nanos,
    ) -> Response {
        let is_current = self.is_prepared() && self.id == id;
        if is_current {
            self.last_request = now;
        }

        match request {
            Request::Prepare { .. } if is_current => {}
            Request::Prepare { .. } if self.is_prepared() => return Err(VerifyError::Busy),
            &Request::Prepare { copies_large_values } if mode != Mode::Standalone => {
                *self = Self { id, last_request: now, copies_large_values, stage: Stage::Waiting };
            }
            _ if !is_current => return Err(VerifyError::Interrupted),
            Request::Mark(_)
                if mode != Mode::Primary || shard.availability != Availability::Open =>
            {
                return Err(VerifyError::NotWritable);
            }
            Request::Mark(slots) => self.stage = Stage::Marking(slots.clone()),
            Request::Read => return self.read(&mut shard.store),
            Request::Prepare { .. } | Request::End => self.end(&mut shard.store),
        }
        Ok(None)
    }

    fn read(&mut self, store: &mut Store) -> Response {
        let (marker, own_slots) = match &self.stage {
            Stage::Dumping { marker, own_slots } => (marker.clone(), *own_slots),
            Stage::Failed(error) => return Err((*error).into()),
            _ => return Ok(None),
        };

        let chunk = store.read_dump(DUMP_CLIENT)?;
        if chunk.is_last {
            self.stage = Stage::Idle;
        }
        Ok(Some(MarkedChunk { marker, own_slots, chunk }))
    }

    pub(super) fn has_expired(&self, now: Nanos) -> bool {
        let is_waiting = matches!(self.stage, Stage::Waiting);
        now.since(self.last_request) >= if is_waiting { WAITING_TIMEOUT } else { MARKED_TIMEOUT }
    }

    pub(super) fn end(&mut self, store: &mut Store) {
        if self.is_prepared() {
            store.end_dump(DUMP_CLIENT);
            self.stage = Stage::Unprepared;
        }
    }

    /// On a primary, adds a requested marker to the open batch. Returns the first slot if an
    /// operation holds it, so that the marker must wait.
    #[inline]
    pub(super) fn write_marker(&mut self, shard: &mut Shard, now: Now) -> Option<SlotId> {
        let Stage::Marking(requested) = &self.stage else { return None };
        let first = *requested.start();
        let own = shard.partition.slots(shard.id);
        if !own.contains(&first) {
            self.stage = Stage::Idle;
            return None;
        }

        // The changes of a held slot get their position later, so the marker ends before it.
        let recorder = shard.store.recorder.as_deref_mut()?;
        let candidates = (first.get()..=requested.end().min(own.end()).get()).map(SlotId::of_crc);
        let Some(last) = candidates.take_while(|slot| !recorder.is_held(*slot)).last() else {
            return Some(first);
        };

        let marker = Marker { id: self.id, slots: first..=last, time: now.unix_ms() };
        recorder.join(&mut marker.encode());
        self.begin_dump(marker, &own, &mut shard.store);
        None
    }

    /// On a copy, searches a batch for the awaited marker. Also returns the offset after it.
    #[inline]
    pub(super) fn find_marker(&self, batch: &[u8]) -> Option<(Marker, usize)> {
        matches!(self.stage, Stage::Waiting).then(|| Marker::find(batch, self.id)).flatten()
    }

    /// Begins the dump of the marker's slots among `own`. The store must be at the marker's position.
    pub(super) fn begin_dump(&mut self, marker: Marker, own: &SlotRange, store: &mut Store) {
        let slots = *marker.slots.start().max(own.start())..=*marker.slots.end().min(own.end());
        let own_slots = (slots.start().get()..=slots.end().get()).len();
        if own_slots == 0 {
            self.stage = Stage::Idle;
            return;
        }

        self.stage = match store.begin_exact_dump(DUMP_CLIENT, &slots, marker.time) {
            Ok(()) => Stage::Dumping { marker, own_slots },
            Err(error) => Stage::Failed(error),
        };
        if !self.copies_large_values {
            store.limit_dump_copies(DUMP_CLIENT, MAX_COPY_BYTES);
        }
    }
}
