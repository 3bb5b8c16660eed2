//! The reads of a simulated replica. Its shard applies batches late, as a real one does.

use std::collections::VecDeque;

use base::slot::slot_of;
use base::stripes::StripeSet;
use base::time::Nanos;
use store::journal::{Position, Record};

use super::checker::{Checker, Reply, Violation};
use crate::{GateLease, PendingRead, ReadGate, ReadOutcome};

#[derive(Default)]
pub(super) struct Reads {
    gate: ReadGate,
    lease: GateLease,
    /// Journaled batches that the shard has not applied yet.
    pub(super) unapplied: VecDeque<(Position, Vec<u8>)>,
    pub(super) applied: Position,
    /// Waiting reads, each with its key and the list's acknowledged length at its arrival.
    waiting: Vec<(u8, usize, PendingRead<Vec<u8>>)>,
}

impl Reads {
    pub(super) fn receive_batch(&mut self, position: Position, records: &[u8]) {
        let mut rest = records;
        while let Some(record) = Record::next(&mut rest).unwrap() {
            self.gate.record_change(&record, position);
        }
        self.unapplied.push_back((position, records.to_vec()));
    }

    pub(super) fn set_lease(&mut self, lease: GateLease) {
        self.gate.set_lease(std::mem::replace(&mut self.lease, lease), lease);
    }

    pub(super) fn leased_stripes(&self, now: Nanos) -> StripeSet {
        if now < self.lease.until { self.lease.stripes } else { StripeSet::EMPTY }
    }

    pub(super) fn has_waiters(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Starts a read of `key` on the simulated replica, polls the waiting reads, and checks their
    /// replies. A read that the replica would relay to the primary is dropped.
    pub(super) fn read(
        &mut self,
        key: u8,
        mut list: impl FnMut(u8) -> Vec<u8>,
        checker: &mut Checker,
        now: Nanos,
    ) -> Result<(), Violation> {
        let (gate, applied) = (&self.gate, self.applied);
        let admit = |key: u8| gate.admit([slot_of(&[key])].into_iter(), now);
        let mut replies = Vec::new();
        if gate.can_read_key(&[key], slot_of(&[key]), now, applied) {
            replies.push((key, checker.known(key, 0).0, list(key)));
        } else {
            self.waiting.push((key, checker.known(key, 0).0, PendingRead::new(admit(key))));
        }
        self.waiting.retain_mut(|(key, known, read)| {
            match read.poll(gate, (admit(*key), applied), || Some(list(*key))) {
                ReadOutcome::Ready(list) => replies.push((*key, *known, list)),
                ReadOutcome::Waiting => return true,
                ReadOutcome::Relay => {}
            }
            false
        });
        replies.into_iter().try_for_each(|(key, known, list)| {
            checker.replica_reads += 1;
            checker.check_list(Reply { key, list, epoch: 0, known: (known, 0) })
        })
    }
}
