//! The cluster as the limit service publishes it to the shards, and the choice of each bucket's
//! home: the member that decides for it.

use base::link::MemberId;
use base::time::Nanos;

use super::mail::ClusterId;

/// The placeholder member ID of the old process during an upgrade, whose real ID has passed to the
/// new process.
pub(super) const GUEST: MemberId = MemberId::MAX;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Member {
    pub(super) id: MemberId,
    /// Whether the member gets copies and reports.
    pub(super) is_reachable: bool,
    /// Whether the member may be a home.
    pub(super) is_usable: bool,
    /// Whether the member is known to decode all messages of this release.
    pub(super) is_up_to_date: bool,
    pub(super) is_leaving: bool,
    /// Whether the member is leaving, and has handed its buckets over.
    pub(super) is_retired: bool,
    /// The estimated time that a message from the member has travelled.
    pub(super) delay: Nanos,
}

/// Another cluster that shares limits with this one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Cluster {
    pub(super) id: ClusterId,
    /// The fingerprints of the limits whose usage it confirms; none while it is silent.
    pub(super) limits: Vec<u64>,
    pub(super) round_trip: Nanos,
}

/// An immutable snapshot of the members that share this node's cluster limits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct View {
    /// This node.
    pub(super) own: Member,
    /// The other members, sorted by ID.
    pub(super) others: Vec<Member>,
    /// Whether the service follows the cluster's members. It does only while a shard needs them.
    pub(super) is_active: bool,
    /// The number of members in the node's directory; 0 until the node knows its cluster.
    pub(super) directory_len: usize,
    /// Whether the directory lists this node.
    pub(super) is_member: bool,
    /// Whether a member is known to run a release before [`super::protocol::FEATURE_LEVEL`].
    pub(super) has_old_member: bool,
    /// Whether this is a sidecar, which has a node decide its cluster limits.
    pub(super) has_delegate: bool,
    /// When the assignment of buckets to members last changed.
    pub(super) homes_moved: Option<Nanos>,
    /// Counts the events after which all durable buckets must be copied again.
    pub(super) resyncs: u64,
    pub(super) clusters: Vec<Cluster>,
    /// Counts the events after which unconfirmed buckets must be sent to the other clusters again.
    pub(super) losses: u64,
    /// Counts the events after which confirmed buckets must be sent again, too.
    pub(super) reconnections: u64,
}

impl View {
    pub(super) fn is_guest(&self) -> bool {
        self.own.id == GUEST
    }

    /// Whether a bucket may have been owned by another member at some time after `since`.
    pub(super) fn have_homes_moved(&self, since: Nanos) -> bool {
        self.homes_moved.is_some_and(|moved| moved >= since)
    }

    /// The number of members, including this node.
    pub(super) fn count(&self) -> usize {
        self.others.len() + 1
    }

    pub(super) fn member(&self, id: MemberId) -> Option<&Member> {
        self.others.iter().find(|member| member.id == id)
    }

    pub(super) fn cluster(&self, id: ClusterId) -> Option<&Cluster> {
        self.clusters.iter().find(|cluster| cluster.id == id)
    }

    pub(super) fn is_reachable(&self, id: MemberId) -> bool {
        self.member(id).is_some_and(|member| member.is_reachable)
    }

    pub(super) fn reachable(&self) -> impl Iterator<Item = &Member> {
        self.others.iter().filter(|member| member.is_reachable)
    }

    /// The member that decides the requests of `bucket`: the first usable one in rendezvous hash
    /// order.
    pub(super) fn home(&self, bucket: &[u8]) -> MemberId {
        let hash = rapidhash::v3::rapidhash_v3(bucket);
        let usable = self.others.iter().chain([&self.own]).filter(|member| member.is_usable);
        usable.max_by_key(|it| (!it.is_retired, rank(hash, it.id))).unwrap_or(&self.own).id
    }

    /// The members that get copies of `bucket`: the first two reachable ones in its rendezvous hash
    /// order, except this node. Leaving members come last.
    pub(super) fn replicas(&self, bucket: &[u8]) -> impl Iterator<Item = MemberId> {
        let (hash, mut best) = (rapidhash::v3::rapidhash_v3(bucket), [None; 2]);
        for member in self.others.iter().chain([&self.own]).filter(|it| it.is_reachable) {
            let candidate = Some((!member.is_leaving, rank(hash, member.id), member.id));
            best = [best[0].max(candidate), best[1].max(best[0].min(candidate))];
        }
        best.into_iter().flatten().map(|(_, _, id)| id).filter(|id| *id != self.own.id)
    }
}

/// A member's rendezvous hash weight for a bucket. All releases must agree on it.
fn rank(bucket_hash: u64, member: MemberId) -> u64 {
    let pair = u128::from(bucket_hash) << 64 | u128::from(member);
    rapidhash::v3::rapidhash_v3(&pair.to_le_bytes())
}
