//! The call with which a standby pulls from its source, encoded as little-endian 64-bit words.
//!
//! The responses of one session form a stream of bytes, which consists of replication messages, each
//! after its length. A request names the offset to go on from, so a lost response is repeated.

use base::replica_map::Epoch;
use base::time::Nanos;
use store::journal::Bytes;

use crate::log::{LogPosition, Offset};

const NONE: u64 = u64::MAX;
/// Maximum accepted offset, so that arithmetic on offsets cannot overflow.
const MAX_OFFSET: u64 = 1 << 62;

pub(super) fn encode_words(words: &[u64]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_le_bytes()).collect()
}

pub(super) fn position_words(position: Option<LogPosition>) -> [u64; 2] {
    position.map_or([NONE; 2], |position| [position.epoch, position.offset])
}

pub(super) fn position_of(epoch: u64, offset: u64) -> Option<LogPosition> {
    (offset < MAX_OFFSET).then_some(LogPosition { epoch, offset })
}

/// A generation of a pairing. Positions of different terms are unrelated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Term {
    pub(super) pairing: u64,
    pub(super) generation: u64,
}

/// A standby's request for more of the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pull {
    pub(super) term: Term,
    pub(super) session: u64,
    /// Bytes of the session's stream that the standby has.
    pub(super) received: u64,
    pub(super) max_bytes: u64,
    /// The position in the source's log up to which the standby has a complete copy.
    pub(super) position: Option<LogPosition>,
    /// The source's epoch that the standby last copied from, also in an unfinished full resync.
    pub(super) source_epoch: Option<Epoch>,
    /// Whether the standby has saved what a full resync would destroy.
    pub(super) may_resync: bool,
    /// The standby's lag, for the status of the source.
    pub(super) lag: Nanos,
    /// Set if the standby has no room to continue its copy: the memory that it has for a new one.
    /// Older releases neither send nor read this.
    pub(super) capacity: Option<u64>,
}

impl Pull {
    pub(super) fn encode(&self) -> Vec<u8> {
        let ([epoch, offset], term) = (position_words(self.position), self.term);
        let stream = [term.pairing, term.generation, self.session, self.received, self.max_bytes];
        let copy =
            [epoch, offset, self.source_epoch.unwrap_or(0), self.may_resync.into(), self.lag.0];
        encode_words(&[&stream, &copy, self.capacity.as_slice()].concat())
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut bytes = Bytes(bytes);
        Some(Self {
            term: Term { pairing: bytes.u64()?, generation: bytes.u64()? },
            session: bytes.u64()?,
            received: bytes.u64()?,
            max_bytes: bytes.u64()?,
            position: position_of(bytes.u64()?, bytes.u64()?),
            source_epoch: Some(bytes.u64()?).filter(|epoch| *epoch != 0),
            may_resync: bytes.u64()? != 0,
            lag: Nanos(bytes.u64()?.min(MAX_OFFSET)),
            capacity: bytes.u64(),
        })
    }
}

/// The state of the source when it responded with a part of the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SourceState {
    /// The last committed batch.
    pub(super) end: Offset,
    /// The switchover attempt for which no write follows `end`.
    pub(super) sealed_for: Option<u64>,
    /// How long the request has waited at the source.
    pub(super) held: Nanos,
}

/// The head of a response. Only [`Self::Stream`] is followed by bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Response {
    Stream(SourceState),
    /// The source does not have the session, so the standby must begin another one.
    UnknownSession,
    /// The backlog does not continue the standby's copy.
    NeedsResync,
    /// A full resync is needed, and the copy may have writes that the source has lost.
    Diverged,
    /// The source has restarted without the keys that the standby has copied.
    LostKeys,
    /// The cluster is not the source of the request's term.
    OtherTerm,
    /// The source's keys exceed the capacity in the request.
    TooLarge,
}

impl Response {
    pub(super) fn encode(self) -> Vec<u8> {
        match self {
            Self::Stream(SourceState { end, sealed_for, held }) => {
                encode_words(&[0, end, sealed_for.unwrap_or(NONE), held.0])
            }
            Self::UnknownSession => encode_words(&[1]),
            Self::NeedsResync => encode_words(&[2]),
            Self::LostKeys => encode_words(&[3]),
            Self::OtherTerm => encode_words(&[4]),
            Self::Diverged => encode_words(&[5]),
            Self::TooLarge => encode_words(&[6]),
        }
    }

    /// Returns the head, and the bytes after it.
    pub(super) fn decode(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let mut bytes = Bytes(bytes);
        let head = match bytes.u64()? {
            0 => Self::Stream(SourceState {
                end: bytes.u64()?,
                sealed_for: Some(bytes.u64()?).filter(|attempt| *attempt != NONE),
                held: Nanos(bytes.u64()?),
            }),
            1 => Self::UnknownSession,
            2 => Self::NeedsResync,
            3 => Self::LostKeys,
            4 => Self::OtherTerm,
            5 => Self::Diverged,
            6 => Self::TooLarge,
            _ => return None,
        };
        Some((head, bytes.0))
    }
}
