//! Checks the replies of the simulated nodes for linearizability.

use std::collections::BTreeMap;

use base::link::MemberId;
use base::replica_map::{Epoch, set_id};
use store::journal::LoadError;

#[derive(Debug, thiserror::Error)]
pub(super) enum Violation {
    #[error("a command ran in epoch {0} after epoch {1} had replied")]
    TwoPrimaries(Epoch, Epoch),
    #[error("a reply about list {0} lacks an acknowledged element")]
    LostWrite(u8),
    #[error("two replies about list {0} contradict each other")]
    Diverged(u8),
    #[error("node {0} cannot apply its primary's records: {1}")]
    Unloadable(MemberId, LoadError),
    #[error("node {0} is in sync, but has other keys than its primary")]
    UnequalStores(MemberId),
    #[error("node {0} has list {1}, whose slot it does not own")]
    Duplicated(MemberId, u8),
    #[error("node {0} still has a read lease for slots that have a new primary")]
    OutdatedReadLease(MemberId),
    #[error("the set did not recover after the faults had ended")]
    NoRecovery,
}

/// A reply to a simulated client. Clients only append to lists and read them, so it holds the whole
/// list after the command.
#[derive(Debug)]
pub(super) struct Reply {
    pub(super) key: u8,
    pub(super) list: Vec<u8>,
    pub(super) epoch: Epoch,
    /// What clients had already observed when the command ran: the length of the list, and the
    /// newest epoch whose primary had replied.
    pub(super) known: (usize, Epoch),
}

#[derive(Debug, Default)]
pub(super) struct Checker {
    /// Whether acknowledged writes must survive a failover.
    pub(super) is_lossless: bool,
    pub(super) replies: u64,
    pub(super) replica_reads: u64,
    acknowledged: BTreeMap<u8, Vec<u8>>,
    /// For each replica set, the newest epoch (term of a primary) in which a client has received a
    /// reply.
    epochs: BTreeMap<u32, Epoch>,
}

impl Checker {
    pub(super) fn known(&self, key: u8, epoch: Epoch) -> (usize, Epoch) {
        let newest = self.epochs.get(&set_id(epoch)).copied().unwrap_or(0);
        (self.acknowledged.get(&key).map_or(0, Vec::len), newest)
    }

    /// Checks a reply of a primary.
    pub(super) fn check(&mut self, reply: Reply) -> Result<(), Violation> {
        self.replies += 1;
        if reply.epoch < reply.known.1 {
            return Err(Violation::TwoPrimaries(reply.epoch, reply.known.1));
        }
        let newest = self.epochs.entry(set_id(reply.epoch)).or_default();
        *newest = reply.epoch.max(*newest);
        self.check_list(reply)
    }

    /// Checks a reply for linearizability. Lists only grow, so all replies must be prefixes of one
    /// list, and none may be shorter than a reply that was sent before its command ran.
    pub(super) fn check_list(&mut self, reply: Reply) -> Result<(), Violation> {
        if !self.is_lossless {
            return Ok(());
        }
        let longest = self.acknowledged.entry(reply.key).or_default();
        if reply.list.len() < reply.known.0 {
            Err(Violation::LostWrite(reply.key))
        } else if reply.list.starts_with(longest) {
            *longest = reply.list;
            Ok(())
        } else if longest.starts_with(&reply.list) {
            Ok(())
        } else {
            Err(Violation::Diverged(reply.key))
        }
    }
}
