//! The encoding of messages: little-endian 64-bit words, followed by records in bulk messages.

use std::sync::Arc;

use base::stripes::StripeSet;
use base::time::{Nanos, UnixMs};
use store::ScanCursor;
use store::journal::{BatchHead, Bytes};

use super::delay::DiskLatency;
use super::log::{Block, LogPosition};
use super::message::{
    Ack, Body, Capacity, FailureDomain, Health, Heartbeat, LeaseGrant, LeaseRequest, Message,
    MoveAck, MoveData, MoveStage, NodeRoom, ResyncChunk, ResyncProgress, ResyncStart, Status,
    Successor,
};

const STATUS: u64 = 1;
const HEARTBEAT: u64 = 2;
const ACK: u64 = 3;
const FETCH: u64 = 4;
const BATCHES: u64 = 5;
const RESYNC: u64 = 6;
const CHUNK: u64 = 7;
const MOVE_DATA: u64 = 8;
const MOVE_ACK: u64 = 9;
const PUBLISH: u64 = 10;
const LEASE: u64 = 11;

const WORD_BYTES: usize = 8;
/// Encodes an absent offset, epoch or cursor.
const NONE: u64 = u64::MAX;
/// Maximum accepted offset, so that arithmetic on offsets cannot overflow.
const MAX_OFFSET: u64 = 1 << 62;

/// A message that is truncated, inconsistent or of an unknown kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed replication message")]
pub struct WireError;

fn position_words(position: Option<LogPosition>) -> [u64; 2] {
    position.map_or([NONE; 2], |position| [position.epoch, position.offset])
}

impl Message {
    /// Appends the fixed part of the message. [`Message::records`] follow it on the wire.
    /// [`Self::head_bytes`] must know its size for each message with records.
    pub fn encode_head(&self, out: &mut Vec<u8>) {
        let mut put = |words: &[u64]| out.extend(words.iter().flat_map(|word| word.to_le_bytes()));
        put(&[self.epoch]);
        match &self.body {
            Body::Status(status) => {
                put(&[STATUS, status.version, status.incarnation]);
                put(&position_words(status.position));
                let FailureDomain { zone, host } = status.domain;
                put(&[status.health as u64, zone, host, status.wall_clock.0]);
                let Capacity { used, limit, is_exporting } = status.capacity;
                put(&[status.set.into(), used, limit, is_exporting.into()]);
                put(&[
                    status.has_leader.into(),
                    status.record_level,
                    status.durable.unwrap_or(NONE),
                ]);
                if let Some(disk) = status.disk {
                    put(&[disk.pending.0, disk.recent.0]);
                    if let Some(room) = status.room {
                        put(&[room.key_ceiling, room.free]);
                    }
                }
            }
            Body::Heartbeat(beat) => {
                put(&[HEARTBEAT, beat.sent_at.0, beat.end, beat.is_serving.into()]);
            }
            Body::Ack(ack) => {
                put(&[ACK, ack.incarnation, ack.heartbeat.0]);
                put(&position_words(ack.position));
                put(&[ack.confirmed.unwrap_or(NONE), ack.resync.id, ack.resync.bytes]);
                put(&[ack.health as u64, Successor::encode(ack.successor)]);
                if let Some(lease) = ack.lease {
                    put(&[lease.sent_at.0, lease.generation, lease.wants_commits.into()]);
                }
            }
            Body::Lease(grant) => {
                put(&[LEASE, grant.incarnation, grant.generation]);
                put(&[grant.requested_at.0, grant.duration.0]);
                put(&grant.stripes.words());
                put(&[grant.required, grant.committed.unwrap_or(NONE)]);
            }
            Body::Fetch(after) => put(&[FETCH, after.epoch, after.offset]),
            Body::Batches(previous, block) => {
                put(&[BATCHES, previous.epoch, previous.offset, block.epoch]);
            }
            Body::Resync(ResyncStart { id, seed, position }) => {
                put(&[RESYNC, *id, *seed, position.epoch, position.offset]);
            }
            Body::Chunk(chunk) => {
                put(&[CHUNK, chunk.resync, chunk.shard.into()]);
                put(&chunk.range.map_or([NONE; 2], |(from, to)| [from.0, to.0]));
            }
            Body::MoveData(data) => put(&[MOVE_DATA, data.id, data.offset, data.stage as u64]),
            Body::MoveAck(ack) => {
                put(&[MOVE_ACK, ack.id, ack.received, ack.stage as u64, ack.is_full.into()]);
            }
            Body::Publish(_) => put(&[PUBLISH]),
        }
    }

    /// The variable-length part of the message, which follows its header on the wire.
    pub fn records(&self) -> &[u8] {
        match &self.body {
            Body::Batches(_, block) => &block.bytes,
            Body::Chunk(chunk) => &chunk.records,
            Body::MoveData(data) => &data.records,
            Body::Publish(messages) => messages,
            _ => &[],
        }
    }

    /// Reads a whole message.
    ///
    /// # Errors
    /// If the message is truncated, inconsistent or of an unknown kind.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        Self::decode_parts(bytes, Vec::new())
    }

    /// The size of the head of the message that begins with `start`, as far as `start` tells it. A
    /// longer `start` may give a larger size. A message without records is all head: `usize::MAX`.
    pub fn head_bytes(start: &[u8]) -> usize {
        let mut words = Bytes(start);
        let _epoch = words.u64();

        match words.u64() {
            None | Some(PUBLISH) => 2 * WORD_BYTES,
            Some(BATCHES | MOVE_DATA) => 5 * WORD_BYTES,
            Some(CHUNK) => 6 * WORD_BYTES,
            Some(_) => usize::MAX,
        }
    }

    /// Reads a message whose first [`Self::head_bytes`] are in `head`. It keeps `records`, the rest,
    /// without a copy.
    ///
    /// # Errors
    /// As for [`Self::decode`].
    pub fn decode_parts(head: &[u8], records: Vec<u8>) -> Result<Self, WireError> {
        let mut reader = Reader { head: Bytes(head), records };
        let epoch = reader.word()?;
        Ok(Self { epoch, body: reader.body()? })
    }
}

/// The unread bytes of a message, and further records that follow them.
struct Reader<'a> {
    head: Bytes<'a>,
    records: Vec<u8>,
}

impl Reader<'_> {
    /// Takes the rest of the message.
    fn records(&mut self) -> Vec<u8> {
        match self.head.0 {
            [] => std::mem::take(&mut self.records),
            unread => [unread, &self.records[..]].concat(),
        }
    }

    fn word(&mut self) -> Result<u64, WireError> {
        self.head.u64().ok_or(WireError)
    }

    fn offset(&mut self) -> Result<Option<u64>, WireError> {
        match self.word()? {
            NONE => Ok(None),
            offset @ ..MAX_OFFSET => Ok(Some(offset)),
            _ => Err(WireError),
        }
    }

    fn position(&mut self) -> Result<Option<LogPosition>, WireError> {
        let epoch = self.word()?;
        Ok(self.offset()?.map(|offset| LogPosition { epoch, offset }))
    }

    fn health(&mut self) -> Result<Health, WireError> {
        let all = [Health::Good, Health::ClockSkewed, Health::Faulted, Health::Leaving];
        let number = self.word()?;
        all.into_iter().find(|health| *health as u64 == number).ok_or(WireError)
    }

    fn stage(&mut self) -> Result<MoveStage, WireError> {
        let (all, number) =
            ([MoveStage::Copying, MoveStage::Copied, MoveStage::Sealed], self.word()?);
        all.into_iter().find(|stage| *stage as u64 == number).ok_or(WireError)
    }

    fn lease_request(&mut self) -> Result<LeaseRequest, WireError> {
        let (sent_at, generation) = (Nanos(self.word()?), self.word()?);
        Ok(LeaseRequest { sent_at, generation, wants_commits: self.word()? != 0 })
    }

    fn disk_latency(&mut self) -> Result<DiskLatency, WireError> {
        Ok(DiskLatency { pending: Nanos(self.word()?), recent: Nanos(self.word()?) })
    }

    fn node_room(&mut self) -> Result<NodeRoom, WireError> {
        Ok(NodeRoom { key_ceiling: self.word()?, free: self.word()? })
    }

    fn lease_grant(&mut self) -> Result<LeaseGrant, WireError> {
        Ok(LeaseGrant {
            incarnation: self.word()?,
            generation: self.word()?,
            requested_at: Nanos(self.word()?),
            duration: Nanos(self.word()?),
            stripes: StripeSet::of_words([self.word()?, self.word()?, self.word()?, self.word()?]),
            required: self.word()?,
            committed: self.offset()?,
        })
    }

    fn body(&mut self) -> Result<Body, WireError> {
        Ok(match self.word()? {
            STATUS => Body::Status(Status {
                version: self.word()?,
                incarnation: self.word()?,
                position: self.position()?,
                health: self.health()?,
                domain: FailureDomain { zone: self.word()?, host: self.word()? },
                wall_clock: UnixMs(self.word()?),
                set: self.word()?.try_into().map_err(|_| WireError)?,
                capacity: Capacity {
                    used: self.word()?,
                    limit: self.word()?,
                    is_exporting: self.word()? != 0,
                },
                has_leader: self.word().is_ok_and(|word| word != 0),
                record_level: self.word().unwrap_or(0),
                durable: self.offset().unwrap_or(None),
                disk: self.disk_latency().ok(),
                room: self.node_room().ok(),
            }),
            HEARTBEAT => Body::Heartbeat(Heartbeat {
                sent_at: Nanos(self.word()?),
                end: self.word()?,
                is_serving: self.word()? != 0,
            }),
            ACK => Body::Ack(Ack {
                incarnation: self.word()?,
                heartbeat: Nanos(self.word()?),
                position: self.position()?,
                confirmed: self.offset()?,
                resync: ResyncProgress { id: self.word()?, bytes: self.word()? },
                health: self.health()?,
                successor: self.word().ok().and_then(Successor::decode),
                lease: self.lease_request().ok(),
            }),
            LEASE => Body::Lease(self.lease_grant()?),
            FETCH => Body::Fetch(self.position()?.ok_or(WireError)?),
            BATCHES => self.batches()?,
            RESYNC => Body::Resync(ResyncStart {
                id: self.word()?,
                seed: self.word()?,
                position: self.position()?.ok_or(WireError)?,
            }),
            CHUNK => Body::Chunk(ResyncChunk {
                resync: self.word()?,
                shard: self.word()?.try_into().map_err(|_| WireError)?,
                range: self.offset()?.map(ScanCursor).zip(self.offset()?.map(ScanCursor)),
                records: self.records(),
            }),
            MOVE_DATA => Body::MoveData(MoveData {
                id: self.word()?,
                offset: self.word()?,
                stage: self.stage()?,
                records: self.records(),
            }),
            MOVE_ACK => Body::MoveAck(MoveAck {
                id: self.word()?,
                received: self.word()?,
                stage: self.stage()?,
                is_full: self.word()? != 0,
            }),
            PUBLISH => Body::Publish(Arc::new(self.records())),
            _ => return Err(WireError),
        })
    }

    fn batches(&mut self) -> Result<Body, WireError> {
        let (previous, epoch) = (self.position()?.ok_or(WireError)?, self.word()?);
        let bytes = Arc::new(self.records());
        let mut block = Block { epoch, first: previous.offset + 1, count: 0, bytes };
        let (count, len) = block.batches().fold((0, 0), |(count, len), records| {
            (count + 1, len + BatchHead::BYTES + records.len())
        });
        block.count = count;
        let is_whole = count > 0 && len == block.bytes.len();
        is_whole.then_some(Body::Batches(previous, block)).ok_or(WireError)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Checks that arbitrary bytes either fail to decode or round-trip. Valid messages are
        /// covered by the simulation, which sends all of them through the codec.
        #[test]
        fn arbitrary_words_decode_to_an_error_or_round_trip(
            kind in 0..13u64,
            words in prop::collection::vec(prop_oneof![0..4u64, Just(NONE), any::<u64>()], 0..20),
        ) {
            let bytes: Vec<u8> = [1, kind].iter().chain(&words).flat_map(|word| word.to_le_bytes()).collect();
            if let Ok(message) = Message::decode(&bytes) {
                let mut again = Vec::new();
                message.encode_head(&mut again);
                again.extend_from_slice(message.records());
                prop_assert_eq!(Message::decode(&again), Ok(message));
            }
        }
    }
}
