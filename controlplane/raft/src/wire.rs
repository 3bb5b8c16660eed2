//! The binary encoding of everything that Raft stores or sends: fields in order, little-endian
//! numbers, length-prefixed lists and strings, and tagged variants.

use std::collections::{BTreeMap, BTreeSet};

use openraft::raft::{AppendEntriesRequest, SnapshotResponse, TransferLeaderRequest, VoteResponse};
use openraft::type_config::alias;
use openraft::vote::leader_id_std::{CommittedLeaderId, LeaderId};
use openraft::{BasicNode, Membership};

use super::messages::{AppendResponse, WireVoteRequest};
use super::types::{
    Command, Entry, LogId, Response, SnapshotMeta, StoredMembership, TypeConfig, Vote,
};

/// A type with a binary encoding.
pub(crate) trait Wire: Sized {
    fn put(&self, out: &mut Vec<u8>);

    /// Decodes a value from the front of `bytes`. `None` if the input is truncated or unknown.
    fn take(bytes: &mut &[u8]) -> Option<Self>;

    fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.put(&mut out);
        out
    }

    /// Decodes a value that must span all of `bytes`.
    fn from_bytes(mut bytes: &[u8]) -> Option<Self> {
        Self::take(&mut bytes).filter(|_| bytes.is_empty())
    }
}

fn take<'a>(bytes: &mut &'a [u8], length: usize) -> Option<&'a [u8]> {
    let (front, rest) = bytes.split_at_checked(length)?;
    *bytes = rest;
    Some(front)
}

macro_rules! fields {
    ($($type:ty { $($field:ident),* })*) => { $(
        impl Wire for $type {
            fn put(&self, out: &mut Vec<u8>) {
                $(self.$field.put(out);)*
            }
            fn take(bytes: &mut &[u8]) -> Option<Self> {
                Some(Self { $($field: Wire::take(bytes)?),* })
            }
        }
    )* };
}

macro_rules! lists {
    ($($type:ty),*) => { $(
        impl Wire for $type {
            fn put(&self, out: &mut Vec<u8>) {
                (self.len() as u64).put(out);
                self.iter().for_each(|item| item.put(out));
            }
            fn take(bytes: &mut &[u8]) -> Option<Self> {
                // Grow with the input instead of reserving for an untrusted length.
                (0..u64::take(bytes)?).map(|_| Wire::take(bytes)).collect()
            }
        }
    )* };
}

macro_rules! variants {
    ($($type:ty { $($number:literal $variant:ident $(($held:ident))?),* })*) => { $(
        impl Wire for $type {
            fn put(&self, out: &mut Vec<u8>) {
                match self {
                    $(Self::$variant $(($held))? => {
                        out.push($number);
                        $($held.put(out);)?
                    })*
                }
            }
            fn take(bytes: &mut &[u8]) -> Option<Self> {
                Some(match take(bytes, 1)?[0] {
                    $($number => Self::$variant $(({
                        let $held = Wire::take(bytes)?;
                        $held
                    }))?,)*
                    _ => return None,
                })
            }
        }
    )* };
}

fields! {
    CommittedLeaderId<u64> { term }
    LeaderId<u64, u64> { term, voted_for }
    Vote { leader_id, committed }
    LogId { leader_id, index }
    Entry { log_id, payload }
    SnapshotMeta { last_log_id, last_membership }
    AppendEntriesRequest<TypeConfig> { vote, prev_log_id, leader_commit, entries }
    WireVoteRequest { vote, last_log_id, is_transfer }
    VoteResponse<TypeConfig> { vote, vote_granted, last_log_id }
    SnapshotResponse<TypeConfig> { vote }
}

lists!(Vec<Entry>, Vec<BTreeSet<u64>>, BTreeSet<u64>);

variants! {
    alias::EntryPayloadOf<TypeConfig> { 0 Blank, 1 Normal(command), 2 Membership(members) }
    AppendResponse { 0 Success, 1 PartialSuccess(last), 2 Conflict, 3 HigherVote(vote) }
}

impl Wire for u64 {
    fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.to_le_bytes());
    }
    fn take(bytes: &mut &[u8]) -> Option<Self> {
        Some(Self::from_le_bytes(take(bytes, 8)?.try_into().ok()?))
    }
}

impl Wire for bool {
    fn put(&self, out: &mut Vec<u8>) {
        out.push(u8::from(*self));
    }
    fn take(bytes: &mut &[u8]) -> Option<Self> {
        [false, true].get(usize::from(take(bytes, 1)?[0])).copied()
    }
}

impl Wire for Vec<u8> {
    fn put(&self, out: &mut Vec<u8>) {
        (self.len() as u64).put(out);
        out.extend_from_slice(self);
    }
    fn take(bytes: &mut &[u8]) -> Option<Self> {
        let length = usize::try_from(u64::take(bytes)?).ok()?;
        take(bytes, length).map(<[u8]>::to_vec)
    }
}

impl Wire for String {
    fn put(&self, out: &mut Vec<u8>) {
        (self.len() as u64).put(out);
        out.extend_from_slice(self.as_bytes());
    }
    fn take(bytes: &mut &[u8]) -> Option<Self> {
        Self::from_utf8(Wire::take(bytes)?).ok()
    }
}

impl Wire for Command {
    fn put(&self, out: &mut Vec<u8>) {
        Vec::<u8>::put(&self.0, out);
    }
    fn take(bytes: &mut &[u8]) -> Option<Self> {
        Vec::<u8>::take(bytes).map(|command| Self(command.into()))
    }
}

impl Wire for Response {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
    }
    fn take(bytes: &mut &[u8]) -> Option<Self> {
        Wire::take(bytes).map(Self)
    }
}

impl<T: Wire> Wire for Option<T> {
    fn put(&self, out: &mut Vec<u8>) {
        self.is_some().put(out);
        self.iter().for_each(|held| held.put(out));
    }
    fn take(bytes: &mut &[u8]) -> Option<Self> {
        Some(if bool::take(bytes)? { Some(T::take(bytes)?) } else { None })
    }
}

// These types have no public fields.

impl Wire for Membership<u64, BasicNode> {
    fn put(&self, out: &mut Vec<u8>) {
        self.get_joint_config().put(out);
        (self.nodes().count() as u64).put(out);
        for (id, node) in self.nodes() {
            id.put(out);
            node.addr.put(out);
        }
    }
    fn take(bytes: &mut &[u8]) -> Option<Self> {
        let voters = Vec::<BTreeSet<u64>>::take(bytes)?;
        let count = u64::take(bytes)?;
        let node = |_| Some((u64::take(bytes)?, BasicNode::new(String::take(bytes)?)));
        let nodes = (0..count).map(node).collect::<Option<BTreeMap<_, _>>>()?;
        if voters.iter().any(BTreeSet::is_empty) {
            return None;
        }

        // A fresh node has no voters.
        if voters.is_empty() { Some(Self::default()) } else { Self::new(voters, nodes).ok() }
    }
}

impl Wire for StoredMembership {
    fn put(&self, out: &mut Vec<u8>) {
        self.log_id().put(out);
        self.membership().put(out);
    }
    fn take(bytes: &mut &[u8]) -> Option<Self> {
        Some(Self::new(Wire::take(bytes)?, Wire::take(bytes)?))
    }
}

impl Wire for TransferLeaderRequest<TypeConfig> {
    fn put(&self, out: &mut Vec<u8>) {
        self.from_leader().put(out);
        self.to_node_id().put(out);
        self.last_log_id().copied().put(out);
    }
    fn take(bytes: &mut &[u8]) -> Option<Self> {
        Some(Self::new(Wire::take(bytes)?, Wire::take(bytes)?, Wire::take(bytes)?))
    }
}

/// For fuzzing: decodes `bytes` as every message and record, and returns how many types accept them.
///
/// # Panics
/// When a decoded value does not survive encoding and decoding.
pub fn check_round_trips(bytes: &[u8]) -> usize {
    fn check<T: Wire>(bytes: &[u8]) -> bool {
        let Some(value) = T::take(&mut &*bytes) else { return false };
        let encoded = value.to_bytes();
        assert!(encoded.len() <= bytes.len(), "decoding must not invent data");
        assert_eq!(T::from_bytes(&encoded).map(|again| again.to_bytes()), Some(encoded));
        true
    }
    let checks = [
        check::<AppendEntriesRequest<TypeConfig>>,
        check::<AppendResponse>,
        check::<WireVoteRequest>,
        check::<VoteResponse<TypeConfig>>,
        check::<SnapshotResponse<TypeConfig>>,
        check::<TransferLeaderRequest<TypeConfig>>,
        check::<SnapshotMeta>,
        check::<Entry>,
    ];
    checks.iter().filter(|check| check(bytes)).count()
}
