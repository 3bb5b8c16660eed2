//! Operations on buckets, and the messages between nodes with their encoding.
//!
//! A frame is a 32-bit length, a kind byte and the fields. Numbers are little-endian.

use base::time::Nanos;

use super::ledger::Tally;
use crate::{Quota, Verdict};

/// Maximum size of a frame in the rate limit protocol between nodes. The largest message is the
/// copy of a bucket that holds a full sliding log.
pub(super) const MAX_FRAME_BYTES: usize = 1 << 20;

/// The feature level of the last release that has changed this protocol. Heartbeats carry it, since
/// the replicas of a gateway on Kubernetes share no control plane. Earlier releases send none, and
/// ignore it.
pub(super) const FEATURE_LEVEL: u32 = 5;

/// An operation on one bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Takes tokens if they are available. If `cost` and `lease` are both 0, it only reads the
    /// bucket.
    Take {
        /// The tokens for the current request.
        cost: u32,
        /// Number of additional tokens for the shard to take in advance (lease), from which it
        /// admits later requests itself.
        lease: u32,
    },
    /// Counts tokens that another node has admitted, even beyond the quota.
    Charge(u32),
    /// Counts tokens that a sidecar has admitted a while ago, so that they expire on time. Release 0.5.0
    /// reads this as a `Charge`.
    Backdated {
        /// The number of tokens.
        cost: u32,
        /// The time since they were taken. It is never 0.
        age: Nanos,
    },
    /// Returns the tokens of an earlier `Take`.
    Release {
        /// The cost of the original `Take`.
        cost: u32,
        /// Identifies which tokens to return. The bucket issued it when they were taken, in
        /// `Outcome::ticket`.
        ticket: u64,
    },
    /// Refills the bucket completely.
    Reset,
}

impl Operation {
    /// Only reads a bucket.
    pub const READ: Self = Self::Take { cost: 0, lease: 0 };
}

/// The result of a rate limit [`Operation`], and the bucket's state afterwards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// Whether the request may pass.
    pub verdict: Verdict,
    /// The bucket's rate and burst.
    pub quota: Quota,
    /// Tokens left in the bucket after the operation.
    pub remaining: u32,
    /// Number of extra tokens that were leased to the shard, from which it admits later requests
    /// itself.
    pub leased: u32,
    /// Whether fewer tokens were leased than requested, because the bucket ran out.
    pub is_exhausted: bool,
    /// Whether the outcome is enforced; false for an exempt bucket and in a dry run.
    pub is_enforced: bool,
    /// Whether a dry run has turned a rejection into an admission. Set by the shard, and never sent.
    pub is_dry_run_rejection: bool,
    /// Time until the bucket gains its next token.
    pub more_after: Nanos,
    /// Time until the bucket is full.
    pub reset_after: Nanos,
    /// An ID for the tokens that this operation took, with which [`Operation::Release`] can return
    /// them later.
    pub ticket: u64,
}

impl Outcome {
    /// Creates an outcome that admits a request without charging any bucket.
    pub const fn unlimited(quota: Quota) -> Self {
        Self {
            verdict: Verdict::Admit,
            quota,
            remaining: quota.burst,
            leased: 0,
            is_exhausted: false,
            is_enforced: false,
            is_dry_run_rejection: false,
            more_after: Nanos(0),
            reset_after: Nanos(0),
            ticket: 0,
        }
    }
}

/// A message between two nodes, or two shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Message<'a> {
    /// A heartbeat with the sender's clock and feature level.
    Ping(Nanos, u32),
    /// The response to a ping, with the same time and the responder's feature level.
    Pong(Nanos, u32),
    /// A request ID, a bucket name, and an operation to apply to that bucket. With the ID 0, no
    /// response is sent.
    Request(u64, &'a [u8], Operation),
    /// The response to a request. The outcome is `None` if the node does not know the limit yet.
    Response(u64, Option<Outcome>),
    /// The name and the encoded state of a bucket.
    Copy(&'a [u8], &'a [u8]),
    /// The name of a durable bucket, the sender's tally for it, and the tokens that the tally has
    /// gained since the previous report. It needs feature level 5.
    Report(&'a [u8], Tally, u32),
    /// Requests a copy of the named bucket, after a missed report. It needs feature level 5.
    Fetch(&'a [u8]),
    /// Another cluster's state of a bucket. It needs feature level 5.
    Share(SharedState<'a>),
    /// The response to [`Message::Share`], with the responder's state after the merge.
    Confirm(SharedState<'a>),
}

/// A bucket of a shared limit on its way between two clusters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SharedState<'a> {
    /// The number that the called node has given the call, to find it again.
    pub(super) call: u64,
    /// Identifies the latest token of the calling shard that the state includes.
    pub(super) mark: u64,
    /// The sender's Unix time when it encoded the state.
    pub(super) wall_us: u64,
    /// About the longest time that the state travels.
    pub(super) max_transit: Nanos,
    pub(super) name: &'a [u8],
    /// The encoded state; empty if the bucket is full.
    pub(super) state: &'a [u8],
}

/// Reads fields from the front of a frame.
pub(super) struct FieldReader<'a>(pub(super) &'a [u8]);

impl FieldReader<'_> {
    pub(super) fn number(&mut self) -> Option<u64> {
        let (bytes, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(u64::from_le_bytes(*bytes))
    }

    pub(super) fn tokens(&mut self) -> Option<u32> {
        u32::try_from(self.number()?).ok()
    }

    fn operation(&mut self) -> Option<Operation> {
        let (kind, cost, other) = (self.number()?, self.tokens()?, self.number()?);
        Some(match kind {
            0 => Operation::Take { cost, lease: u32::try_from(other).ok()? },
            1 if other == 0 => Operation::Charge(cost),
            1 => Operation::Backdated { cost, age: Nanos(other) },
            2 => Operation::Release { cost, ticket: other },
            3 => Operation::Reset,
            _ => return None,
        })
    }

    fn outcome(&mut self) -> Option<Outcome> {
        let verdict = match (self.number()?, Nanos(self.number()?)) {
            (0, _) => Verdict::Admit,
            (1, retry_after) => Verdict::Refuse { retry_after },
            (2, _) => Verdict::ExceedsBurst,
            (3, _) => Verdict::TableFull,
            _ => return None,
        };
        Some(Outcome {
            verdict,
            quota: Quota { rate: self.tokens()?, burst: self.tokens()? },
            remaining: self.tokens()?,
            leased: self.tokens()?,
            is_exhausted: self.number()? != 0,
            is_enforced: self.number()? != 0,
            is_dry_run_rejection: false,
            more_after: Nanos(self.number()?),
            reset_after: Nanos(self.number()?),
            ticket: self.number()?,
        })
    }
}

pub(super) fn put(out: &mut Vec<u8>, numbers: &[u64]) {
    numbers.iter().for_each(|number| out.extend_from_slice(&number.to_le_bytes()));
}

fn put_outcome(out: &mut Vec<u8>, outcome: &Outcome) {
    let verdict = match outcome.verdict {
        Verdict::Admit => [0, 0],
        Verdict::Refuse { retry_after } => [1, retry_after.0],
        Verdict::ExceedsBurst => [2, 0],
        Verdict::TableFull => [3, 0],
    };
    let Outcome { quota, remaining, leased, is_exhausted, is_enforced, .. } = *outcome;
    put(out, &verdict);
    put(out, &[quota.rate, quota.burst, remaining, leased].map(u64::from));
    put(out, &[is_exhausted, is_enforced].map(u64::from));
    put(out, &[outcome.more_after.0, outcome.reset_after.0, outcome.ticket]);
}

/// Splits the first frame, with its length, from `bytes`; `None` if it is incomplete.
pub(super) fn split_frame(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    bytes.split_at_checked(4 + u32::from_le_bytes(*bytes.first_chunk()?) as usize)
}

/// Iterates over the complete frames of `bytes`, each with its length.
pub fn frames(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (frame, rest) = split_frame(bytes)?;
        bytes = rest;
        Some(frame)
    })
}

impl<'a> Message<'a> {
    /// Appends the message as a frame.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let start = out.len();
        out.extend_from_slice(&[0; 5]);
        let kind = match self {
            Self::Ping(time, level) | Self::Pong(time, level) => {
                put(out, &[time.0, (*level).into()]);
                u8::from(matches!(self, Self::Pong(..)))
            }
            Self::Request(id, name, operation) => {
                let (kind, cost, other) = match *operation {
                    Operation::Take { cost, lease } => (0, cost, lease.into()),
                    Operation::Charge(cost) => (1, cost, 0),
                    Operation::Backdated { cost, age } => (1, cost, age.0),
                    Operation::Release { cost, ticket } => (2, cost, ticket),
                    Operation::Reset => (3, 0, 0),
                };
                put(out, &[*id, kind, cost.into(), other]);
                out.extend_from_slice(name);
                2
            }
            Self::Response(id, outcome) => {
                put(out, &[*id]);
                outcome.iter().for_each(|outcome| put_outcome(out, outcome));
                3
            }
            Self::Copy(name, state) => {
                put(out, &[name.len() as u64]);
                out.extend_from_slice(name);
                out.extend_from_slice(state);
                4
            }
            Self::Report(name, tally, tokens) => {
                put(out, &[(*tokens).into()]);
                put(out, &tally.encode());
                out.extend_from_slice(name);
                5
            }
            Self::Fetch(name) => {
                put(out, &[0]);
                out.extend_from_slice(name);
                6
            }
            Self::Share(shared) | Self::Confirm(shared) => {
                put(out, &[shared.call, shared.mark, shared.wall_us, shared.max_transit.0]);
                put(out, &[shared.name.len() as u64]);
                out.extend_from_slice(shared.name);
                out.extend_from_slice(shared.state);
                7 + u8::from(matches!(self, Self::Confirm(_)))
            }
        };
        let len = (out.len() - start - 4) as u32;
        out[start..start + 4].copy_from_slice(&len.to_le_bytes());
        out[start + 4] = kind;
    }

    /// Reads a frame without its length; `None` if it is malformed.
    pub fn decode(frame: &'a [u8]) -> Option<Self> {
        let (kind, fields) = frame.split_first()?;
        let mut reader = FieldReader(fields);
        let first = reader.number()?;
        Some(match kind {
            0 => Self::Ping(Nanos(first), reader.tokens().unwrap_or(0)),
            1 => Self::Pong(Nanos(first), reader.tokens().unwrap_or(0)),
            2 => {
                let operation = reader.operation()?;
                Self::Request(first, reader.0, operation)
            }
            3 if reader.0.is_empty() => Self::Response(first, None),
            3 => Self::Response(first, Some(reader.outcome()?)),
            4 => {
                let (name, state) = reader.0.split_at_checked(usize::try_from(first).ok()?)?;
                Self::Copy(name, state)
            }
            5 => {
                let tally =
                    [reader.number()?, reader.number()?, reader.number()?, reader.number()?];
                Self::Report(reader.0, Tally::decode(tally), first.try_into().ok()?)
            }
            6 => Self::Fetch(reader.0),
            7 | 8 => {
                let (mark, wall_us) = (reader.number()?, reader.number()?);
                let (max_transit, len) = (Nanos(reader.number()?), reader.tokens()?);
                let (name, state) = reader.0.split_at_checked(len as usize)?;
                let shared = SharedState { call: first, mark, wall_us, max_transit, name, state };
                if *kind == 7 { Self::Share(shared) } else { Self::Confirm(shared) }
            }
            _ => return None,
        })
    }
}
