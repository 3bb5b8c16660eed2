//! The replication checkpoint file, from which a node recovers its position in the replication log
//! after a restart.

use store::journal::{Bytes, Position};

use super::log::{History, LogPosition, MAX_EPOCHS, Offset};

/// Size of an encoded checkpoint: one sector, which a disk overwrites whole or not at all.
pub const CHECKPOINT_BYTES: usize = 512;
const MAGIC: &[u8; 8] = b"CLREPL01";

const _: () = assert!(MAGIC.len() + 4 * 8 + MAX_EPOCHS * 16 + 4 <= CHECKPOINT_BYTES);

/// Ties a position in the node's local journal to the matching offset of the replication stream.
/// From that position on, the node's persisted copy of the keys is complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Anchor {
    /// The position in the node's journal.
    pub position: Position,
    /// The corresponding offset in the replication stream.
    pub offset: Offset,
}

impl Anchor {
    /// The replication offset that corresponds to a journal position; `None` if the position
    /// precedes this anchor.
    pub fn offset_at(self, position: Position) -> Option<Offset> {
        Some(self.offset + position.0.checked_sub(self.position.0)?)
    }

    /// The journal position that corresponds to a replication offset; `None` if the offset precedes
    /// this anchor.
    pub fn position_of(self, offset: Offset) -> Option<Position> {
        Some(Position(self.position.0 + offset.checked_sub(self.offset)?))
    }
}

/// The content of the file `replication`, from which a node recovers its log position after a
/// restart. It must be on disk before the journal batches that follow it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Checkpoint {
    /// The ID of the cluster's replica map (the Raft-replicated assignment of nodes to replica
    /// sets) that the node last used.
    pub map_id: u64,
    /// The mapping from journal positions to replication offsets, and the epoch history of the log;
    /// `None` while the node has no complete copy of the keys.
    pub copy: Option<(Anchor, History)>,
}

impl Checkpoint {
    /// Adjusts the checkpoint after a restart to a journal that ends at `end`, since a crash may
    /// have lost the journal's last batches.
    pub fn recover(&mut self, end: Position) {
        self.copy = self.copy.take().and_then(|(anchor, mut history)| {
            history.end = anchor.offset_at(end)?;
            history.starts.retain(|start| start.offset <= history.end);
            (!history.starts.is_empty()).then_some((anchor, history))
        });
    }

    /// The epoch and offset of the node's last batch, if it has a complete copy of the keys. Call
    /// [`Checkpoint::recover`] first.
    pub fn position(&self) -> Option<LogPosition> {
        let (_, history) = self.copy.as_ref()?;
        Some(LogPosition { epoch: history.starts.last()?.epoch, offset: history.end })
    }

    /// The mapping between journal positions and replication offsets, if the node has a complete
    /// copy of the keys.
    pub fn anchor(&self) -> Option<Anchor> {
        self.copy.as_ref().map(|(anchor, _)| *anchor)
    }

    /// Encodes the checkpoint as the bytes of its file.
    pub fn encode(&self) -> Vec<u8> {
        let mut words = vec![self.map_id];
        if let Some((anchor, History { starts, .. })) = &self.copy {
            words.extend([starts.len() as u64, anchor.position.0, anchor.offset]);
            words.extend(starts.iter().flat_map(|start| [start.epoch, start.offset]));
        }
        let mut bytes = MAGIC.to_vec();
        bytes.extend(words.into_iter().flat_map(u64::to_le_bytes));
        bytes.resize(CHECKPOINT_BYTES - 4, 0);
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        bytes
    }

    /// Decodes the checkpoint file; `None` if it is corrupt. Call [`Checkpoint::recover`] next.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (body, sum) = bytes.split_last_chunk()?;
        if crc32c::crc32c(body) != u32::from_le_bytes(*sum) {
            return None;
        }
        let mut body = Bytes(body.strip_prefix(MAGIC)?);
        let (map_id, epochs) = (body.u64()?, body.u64()?);
        let anchor = Anchor { position: Position(body.u64()?), offset: body.u64()? };
        let start = |_| Some(LogPosition { epoch: body.u64()?, offset: body.u64()? });
        let starts = (0..epochs).map(start).collect::<Option<Vec<_>>>()?;
        let copy = (epochs > 0).then_some((anchor, History { starts, end: anchor.offset }));
        Some(Self { map_id, copy })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recovery_drops_the_epochs_of_a_lost_tail() {
        let at = |epoch, offset| LogPosition { epoch, offset };
        let anchor = Anchor { position: Position(100), offset: 10 };
        let history = History { starts: vec![at(1, 0), at(2, 15)], end: 20 };
        let bytes = Checkpoint { map_id: 7, copy: Some((anchor, history)) }.encode();
        let recovered = |end| {
            let mut checkpoint = Checkpoint::decode(&bytes).unwrap();
            checkpoint.recover(Position(end));
            checkpoint.copy.map(|(_, history)| (history.starts.len(), history.end))
        };
        assert_eq!(recovered(105), Some((2, 15)));
        assert_eq!(recovered(104), Some((1, 14)));
        assert_eq!(recovered(99), None, "the resync had not reached the disk");
        let mut damaged = bytes.clone();
        damaged[20] ^= 1;
        assert_eq!(Checkpoint::decode(&damaged), None);
    }
}
