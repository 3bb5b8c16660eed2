//! Runs the verification of one range of slots on all copies, and compares their digests.
//!
//! The slots of replica sets are interleaved, so all sets read the same range at once, and each is judged
//! by the slots that it owns.

use std::ops::RangeInclusive;
use std::time::Duration;

use base::ids::SlotId;
use base::stripes::StripeSet;
use futures_util::future::join_all;
use net::light::{LightClient, LightError, calls};
use net::runtime::random;
use raft::NodeId;

use super::node::{
    CopyDigests, CopyError, CopyRequest, CopyResult, CopyStep, Holders, PairedRequest,
};
use super::report::{CopyId, CopyReport, CopyRole, VerifiedRange, VerifyRequest};
use crate::cluster::Cluster;
use crate::cluster::features::{Feature, FeatureError};
use crate::cluster::member::Member;

const VERIFICATION: Feature = Feature { name: "cluster verify", level: 6 };
/// Time for the call to the other cluster, in addition to that for its own call to a node.
const RELAY_TIMEOUT: Duration = Duration::from_secs(2);

/// Why no copy has been compared.
#[derive(Debug, thiserror::Error)]
pub(crate) enum VerifyFailure {
    #[error("firstSlot and lastSlot must be a range within 0 to 16383")]
    InvalidRange,
    #[error("the cache has only one copy; spec.cluster of its Keyspace replicates it")]
    NotReplicated,
    #[error(transparent)]
    Feature(#[from] FeatureError),
    #[error("the primary's keys cannot be read at {0}: {1}")]
    Primary(CopyId, CopyError),
    #[error("a large value in slot {0} has changed while it was read")]
    LargeValueChanged(u16),
}

/// A node that takes part in a verification.
struct Participant {
    id: CopyId,
    role: CopyRole,
    /// Whether the node is the primary of its own cluster.
    is_primary: bool,
    /// The slots that the node holds.
    stripes: StripeSet,
    /// The connection to the node's cluster; `None` for this cluster.
    client: Option<LightClient>,
    /// The result of the last step. No step follows an error.
    result: CopyResult,
}

impl Participant {
    fn new(id: CopyId, is_source: bool, is_primary: bool) -> Self {
        let role = match (is_source, is_primary) {
            (true, true) => CopyRole::Primary,
            (true, false) => CopyRole::Replica,
            (false, _) => CopyRole::Standby,
        };
        Self {
            id,
            role,
            is_primary,
            stripes: StripeSet::EMPTY,
            client: None,
            result: Ok(CopyDigests::default()),
        }
    }

    async fn call(&mut self, member: &Member, request: CopyRequest) -> CopyResult {
        let node: NodeId = self.id.node.ok_or(CopyError::NotInSync)?;
        let Some(client) = &mut self.client else { return member.verify_on(node, request).await };

        let timeout = request.timeout() + RELAY_TIMEOUT;
        let request = PairedRequest::Run { node, request };
        client.call_json(calls::VERIFY_KEYS, &request, timeout).await.map_err(peer_error)?
    }

    async fn run(&mut self, member: &Member, request: CopyRequest) {
        if self.result.is_ok() {
            self.result = self.call(member, request).await;
        }
    }

    /// Compares the node's own slots in `range`, with which all digests begin.
    fn report(self, range: RangeInclusive<u16>, reference: &CopyDigests) -> CopyReport {
        let Self { id, role, stripes, result, .. } = self;
        let mut report = CopyReport {
            id,
            role,
            held_slots: stripes.slot_count() as u16,
            compared_slots: 0,
            keys: 0,
            differing_slots: Vec::new(),
            error: None,
        };

        let digests = match result {
            Ok(digests) => digests,
            Err(error) => return CopyReport { error: Some(error.to_string()), ..report },
        };

        let is_held = |(_, slot): &(usize, u16)| stripes.contains(SlotId::of_crc(*slot));
        for (index, slot) in range.enumerate().filter(is_held) {
            report.compared_slots += 1;
            report.keys += digests.keys.get(index).copied().unwrap_or(0);

            if digests.slots.get(index) != reference.slots.get(index) {
                report.differing_slots.push(slot);
            }
        }
        report
    }
}

fn peer_error(error: LightError) -> CopyError {
    match error {
        // An older release has no other response to a call that it does not know.
        LightError::Failed(reason) if reason.contains("may not make call") => CopyError::OldRelease,
        error => CopyError::Unreachable(error.to_string()),
    }
}

/// The verification of one range of slots in one replica set.
struct Comparison<'a> {
    member: &'a Member,
    id: u64,
    copies_large_values: bool,
    participants: Vec<Participant>,
    missing_copies: usize,
}

/// The digests of all copies of one replica set.
struct Reading {
    participants: Vec<Participant>,
    /// The digests of the primary that takes the writes.
    reference: CopyDigests,
    missing_copies: usize,
}

/// Compares the copies in the slots from `first` on that all replica sets have read.
fn compare(first: u16, readings: Vec<Reading>) -> VerifiedRange {
    let count = readings.iter().map(|reading| reading.reference.slots.len()).min().unwrap_or(1);
    let last_slot = first + count.saturating_sub(1) as u16;
    let missing_copies: usize = readings.iter().map(|reading| reading.missing_copies).sum();

    let mut copies = Vec::new();
    for Reading { participants, reference, .. } in readings {
        copies.extend(participants.into_iter().map(|it| it.report(first..=last_slot, &reference)));
    }
    VerifiedRange { last_slot, copies, missing_copies, is_changing: false }
}

impl Comparison<'_> {
    fn add(&mut self, cluster: Option<&str>, holders: &Holders, is_source: bool) {
        for node in &holders.nodes {
            let id = CopyId { cluster: cluster.map(Into::into), node: Some(*node) };
            let participant = Participant::new(id, is_source, *node == holders.primary);
            self.participants.push(Participant { stripes: holders.stripes, ..participant });
        }
        self.missing_copies += holders.missing;
    }

    /// Adds the nodes of the RemoteCluster `name`, or else that cluster with its error.
    async fn add_paired(&mut self, name: &str, is_source: bool) {
        match self.list_paired(name).await {
            Ok((client, holders)) => {
                self.add(Some(name), &holders, is_source);

                let added = self.participants.iter_mut().filter(|it| it.id.cluster.is_some());
                added.for_each(|participant| participant.client = Some(client.another()));
            }
            Err(error) => {
                let id = CopyId { cluster: Some(name.into()), node: None };
                let cluster = Participant::new(id, is_source, true);
                self.participants.push(Participant { result: Err(error), ..cluster });
            }
        }
    }

    async fn list_paired(&self, name: &str) -> Result<(LightClient, Holders), CopyError> {
        let mut client = self.member.paired_cluster.client(name).map_err(peer_error)?;
        let request = PairedRequest::ListHolders;

        let mut response = client.call_json(calls::VERIFY_KEYS, &request, RELAY_TIMEOUT).await;
        if matches!(response, Err(LightError::Unavailable(_))) {
            // The client has moved on to another node.
            response = client.call_json(calls::VERIFY_KEYS, &request, RELAY_TIMEOUT).await;
        }

        // A cache with a standby is not sharded.
        let sets: Result<Vec<Holders>, CopyError> = response.map_err(peer_error)?;
        Ok((client, sets?.pop().ok_or(CopyError::NotReplicated)?))
    }

    /// Runs a step at once on all participants that `is_concerned` selects.
    async fn run(&mut self, step: CopyStep, is_concerned: impl Fn(&Participant) -> bool) {
        let request = CopyRequest { id: self.id, step };
        let concerned = self.participants.iter_mut().filter(|it| is_concerned(it));
        join_all(concerned.map(|participant| participant.run(self.member, request))).await;
    }

    /// Ends the verification on the participants that have failed, which may be prepared all the same.
    async fn release_failed(&mut self) {
        let request = CopyRequest { id: self.id, step: CopyStep::End };
        let failed = self.participants.iter_mut().filter(|it| it.result.is_err());
        join_all(failed.map(|participant| participant.call(self.member, request))).await;
    }

    /// The replicas of a standby are in sync with their primary even if it has half a copy.
    fn fail_replicas_of_failed_standby(&mut self) {
        let mut standbys: Vec<_> =
            self.participants.iter_mut().filter(|it| it.role == CopyRole::Standby).collect();

        if standbys.iter().any(|it| it.is_primary && it.result.is_err()) {
            standbys.retain(|it| it.result.is_ok());
            standbys.into_iter().for_each(|it| it.result = Err(CopyError::PrimaryFailed));
        }
    }

    /// The result of the last step on the primary that takes the writes.
    fn reference(&self) -> Result<CopyDigests, VerifyFailure> {
        let primary = self.participants.iter().find(|it| it.role == CopyRole::Primary);
        let primary = primary.ok_or(VerifyFailure::NotReplicated)?;

        primary.result.clone().map_err(|error| VerifyFailure::Primary(primary.id.clone(), error))
    }

    /// The first slot in which the change of a large value has failed a participant.
    fn changed_slot(&self) -> Option<u16> {
        let slot = |participant: &Participant| match participant.result {
            Err(CopyError::LargeValueChanged(slot)) => Some(slot),
            _ => None,
        };
        self.participants.iter().filter_map(slot).min()
    }

    /// Makes all participants digest the first of these slots.
    async fn read(mut self, first: u16, last: u16) -> Result<Reading, VerifyFailure> {
        let prepare = CopyStep::Prepare { copies_large_values: self.copies_large_values };
        self.run(prepare, |_| true).await;
        self.fail_replicas_of_failed_standby();
        self.run(CopyStep::Mark { first, last }, |it| it.role == CopyRole::Primary).await;

        let is_marked = self.reference().is_ok();
        self.run(if is_marked { CopyStep::Collect } else { CopyStep::End }, |_| true).await;
        self.fail_replicas_of_failed_standby();
        self.release_failed().await;

        if let Some(slot) = self.changed_slot() {
            return Err(VerifyFailure::LargeValueChanged(slot));
        }

        let reference = self.reference()?;
        Ok(Reading {
            participants: self.participants,
            reference,
            missing_copies: self.missing_copies,
        })
    }
}

impl Member {
    async fn verify(&self, request: &VerifyRequest) -> Result<VerifiedRange, VerifyFailure> {
        let last = SlotId::new(request.last_slot).ok_or(VerifyFailure::InvalidRange)?;
        let first = SlotId::new(request.first_slot).filter(|first| *first <= last);
        let first = first.ok_or(VerifyFailure::InvalidRange)?;

        // End the range before a slot whose large value changes, so that it gets a range of its own.
        let mut last = last.get();
        loop {
            match self.verify_range(request, first, last).await {
                Err(VerifyFailure::LargeValueChanged(slot)) if last > first.get() => {
                    last = slot.saturating_sub(1).clamp(first.get(), last - 1);
                }
                Err(VerifyFailure::LargeValueChanged(_)) => {
                    return Ok(VerifiedRange {
                        last_slot: last,
                        copies: Vec::new(),
                        missing_copies: 0,
                        is_changing: true,
                    });
                }
                result => return result,
            }
        }
    }

    async fn verify_range(
        &self,
        request: &VerifyRequest,
        first: SlotId,
        last: u16,
    ) -> Result<VerifiedRange, VerifyFailure> {
        let mut sets = self.holders().map_err(|_| VerifyFailure::NotReplicated)?;
        self.check_feature(VERIFICATION).await?;

        let range = first..=SlotId::of_crc(last);
        sets.retain(|set| set.stripes.slots(&range).next().is_some());

        let readings =
            join_all(sets.iter().map(|set| self.read_set(request, set, first, last))).await;
        let readings: Result<Vec<Reading>, VerifyFailure> = readings.into_iter().collect();
        Ok(compare(first.get(), readings?))
    }

    async fn read_set(
        &self,
        request: &VerifyRequest,
        holders: &Holders,
        first: SlotId,
        last: u16,
    ) -> Result<Reading, VerifyFailure> {
        let pairing = self.pairing().filter(|pairing| pairing.is_live());
        let is_source = pairing.as_ref().is_none_or(|pairing| pairing.role.is_source());
        let mut comparison = Comparison {
            member: self,
            id: random(),
            copies_large_values: request.copy_large_values,
            participants: Vec::new(),
            missing_copies: 0,
        };
        comparison.add(None, holders, is_source);

        if let Some(pairing) = &pairing {
            let peer = CopyId { cluster: Some(pairing.peer.clone()), node: None };
            if !is_source || !request.skip.contains(&peer) {
                comparison.add_paired(&pairing.peer, !is_source).await;
            }
        }

        // A skipped node may have become the primary since.
        comparison
            .participants
            .retain(|it| it.role == CopyRole::Primary || !request.skip.contains(&it.id));

        comparison.read(first.get(), last).await
    }
}

impl Cluster {
    /// Compares all copies of the first slots of `request`.
    pub(crate) fn verify(&self, request: &VerifyRequest) -> Result<VerifiedRange, VerifyFailure> {
        self.runtime.block_on(self.member.verify(request))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A replica set that holds `stripes`, with the digests of its primary and its replica.
    fn reading(stripes: [u8; 2], primary: &[u64], replica: &[u64]) -> Reading {
        let digests =
            |slots: &[u64]| CopyDigests { keys: vec![1; slots.len()], slots: slots.into() };
        let participant = |slots: &[u64], is_primary: bool| Participant {
            stripes: stripes.into_iter().collect(),
            result: Ok(digests(slots)),
            ..Participant::new(CopyId { cluster: None, node: Some(1) }, true, is_primary)
        };

        Reading {
            participants: vec![participant(primary, true), participant(replica, false)],
            reference: digests(primary),
            missing_copies: 0,
        }
    }

    #[test]
    fn each_set_is_judged_by_its_own_slots_that_all_have_read() {
        let even = reading([0, 2], &[1, 1, 1], &[1, 9, 9]);
        let odd = reading([1, 3], &[1, 1, 1, 1], &[9, 1, 1, 9]);

        let range = compare(256, vec![even, odd]);
        assert_eq!(range.last_slot, 258);

        let counts: Vec<_> = range.copies.iter().map(|it| (it.compared_slots, it.keys)).collect();
        assert_eq!(counts, [(2, 2), (2, 2), (1, 1), (1, 1)]);
        assert_eq!(range.copies[1].differing_slots, [258]);
        assert!(range.copies[3].differing_slots.is_empty());
    }
}
