//! Groups of five voters on loopback, with restored disks and partial partitions. A seed chooses the
//! members and their links, but not the timing.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::net::TcpListener;

use super::groups::{run, until};
use super::{Folder, Memory};
use crate::mutant::{MUTANT, Mutant};
use crate::network::APPEND;
use crate::peer::tests::endpoint;
use crate::peer::{Authority, CallRejection, Caller, Service, Services, serve};
use crate::reversion::Floor;
use crate::wire::Wire;
use crate::{Group, NodeId, Settings};

const SERVICE: u8 = 1;
const SEEDS: [u64; 3] = [1, 8, 21];
/// Long enough for several elections.
const ELECTIONS: Duration = Duration::from_secs(4);

#[derive(Default)]
struct Network {
    groups: BTreeMap<NodeId, Arc<Group>>,
    /// The pairs of caller and callee whose calls fail.
    cuts: BTreeSet<(NodeId, NodeId)>,
    /// The member that gets heartbeats, but no entries.
    starved: Option<NodeId>,
}

/// The peer port of a member, which outlives its restarts.
struct Port {
    node: NodeId,
    network: Arc<Mutex<Network>>,
}

impl Service for Port {
    fn respond(
        &self,
        caller: Caller,
        call: u8,
        body: Vec<u8>,
    ) -> BoxFuture<'_, Result<Vec<u8>, CallRejection>> {
        type Append = openraft::raft::AppendEntriesRequest<crate::types::TypeConfig>;

        let network = self.network.lock().unwrap();
        let has_entries = call == APPEND && !Append::from_bytes(&body).unwrap().entries.is_empty();
        let is_dropped = network.cuts.contains(&(caller.node.unwrap(), self.node))
            || has_entries && network.starved == Some(self.node);
        let group = network.groups.get(&self.node).filter(|_| !is_dropped).cloned();

        async move { group.ok_or("unreachable")?.respond(caller, call, body).await }.boxed()
    }
}

struct Cluster {
    authority: Authority,
    network: Arc<Mutex<Network>>,
    dirs: BTreeMap<NodeId, Folder>,
}

impl Cluster {
    async fn new() -> Self {
        let cluster = Self {
            authority: Authority::create().unwrap(),
            network: Arc::default(),
            dirs: (1..=5).map(|node| (node, Folder::new())).collect(),
        };

        for node in 1..=5 {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap().to_string();
            let port = Port { node, network: cluster.network.clone() };
            let services = Services::from([(SERVICE, Arc::new(port) as Arc<dyn Service>)]);
            tokio::spawn(serve(listener, endpoint(&cluster.authority, node), Arc::new(services)));
            cluster.start(node).await;

            let founder = cluster.group(1);
            founder.found(1, &address).await.unwrap();
            cluster.commit(&[1]).await;
            founder.add(node, &address).await.unwrap();
        }

        let everyone = [1, 2, 3, 4, 5];
        while cluster
            .group(cluster.commit(&everyone).await)
            .set_voters(everyone.into())
            .await
            .is_err()
        {}
        cluster
    }

    fn group(&self, node: NodeId) -> Arc<Group> {
        self.network.lock().unwrap().groups[&node].clone()
    }

    async fn start(&self, node: NodeId) {
        let dir = self.dirs[&node].0.clone();
        let settings = Settings { node, dir, service: SERVICE, directory: node, salt: 1 };
        let endpoint = endpoint(&self.authority, node);
        let group = Group::start(settings, endpoint, Box::new(Memory::default())).await.unwrap();
        self.network.lock().unwrap().groups.insert(node, Arc::new(group));
    }

    async fn stop(&self, node: NodeId) {
        let group = self.network.lock().unwrap().groups.remove(&node).unwrap();
        group.stop().await;
    }

    fn cut(&self, some: &[NodeId], others: &[NodeId]) {
        let mut network = self.network.lock().unwrap();
        for &one in some {
            network.cuts.extend(others.iter().flat_map(|&other| [(one, other), (other, one)]));
        }
    }

    /// Waits until one of `nodes` has committed an entry as the leader, and returns it.
    async fn commit(&self, nodes: &[NodeId]) -> NodeId {
        loop {
            for &node in nodes {
                let group = self.group(node);
                let proposal = tokio::time::timeout(ELECTIONS, group.propose_to_majority(vec![1]));
                if matches!(proposal.await, Ok(Ok(_))) {
                    return node;
                }
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Returns the leader and then the other members, in an order that depends on the seed.
    async fn roles(&self, mut seed: u64) -> [NodeId; 5] {
        let mut roles = [1, 2, 3, 4, 5];
        let leader = self.commit(&roles).await;
        roles.swap(0, leader as usize - 1);

        for place in 1..5 {
            let choices = 5 - place as u64;
            roles.swap(place, place + (seed % choices) as usize);
            seed /= choices;
        }
        roles
    }

    fn applied(&self, node: NodeId) -> u64 {
        self.group(node).metrics().last_applied.map_or(0, |applied| applied.index)
    }
}

fn copy_files(from: &Path, to: &Path) {
    std::fs::remove_dir_all(to).unwrap();
    std::fs::create_dir(to).unwrap();
    for file in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        std::fs::copy(file.path(), to.join(file.file_name())).unwrap();
    }
}

/// Stops one voter, and cuts the leader off from two others. Returns the connected majority.
async fn partition_partially(cluster: &Cluster, seed: u64) -> [NodeId; 3] {
    let [leader, bridge, one, two, dead] = cluster.roles(seed).await;

    cluster.stop(dead).await;
    cluster.cut(&[leader], &[one, two]);
    [bridge, one, two]
}

#[test]
#[ignore = "ci: slow"]
fn a_connected_majority_elects_a_leader() {
    for seed in SEEDS {
        run(async {
            let cluster = Cluster::new().await;
            let majority = partition_partially(&cluster, seed).await;

            cluster.commit(&majority).await;
        });
    }
}

/// On a busy machine, a late heartbeat can start an election all the same. So further seeds are tried.
#[test]
#[ignore = "ci: slow"]
fn the_partial_partition_finds_a_leader_that_never_pauses() {
    MUTANT.set(Some(Mutant::NeverPauses));

    let is_found = (0..24).any(|seed| {
        let mut has_no_leader = false;
        run(async {
            let cluster = Cluster::new().await;
            let majority = partition_partially(&cluster, seed).await;

            let elected = tokio::time::timeout(2 * ELECTIONS, cluster.commit(&majority)).await;
            has_no_leader = elected.is_err();
        });
        has_no_leader
    });

    assert!(is_found);
}

/// Commits an entry on three of five voters, and takes it from one of them. That member has learned
/// of the loss, and cannot catch up. Returns the roles and the index of the entry, or `None` if a
/// busy machine has changed the leader meanwhile.
async fn lose_entry(cluster: &Cluster, seed: u64) -> Option<([NodeId; 5], u64)> {
    let roles = cluster.roles(seed).await;
    let [leader, restored, witness, one, two] = roles;
    let term = cluster.group(leader).metrics().current_term;
    let has_same_leader = || {
        let mut terms =
            [leader, witness].into_iter().map(|it| cluster.group(it).metrics().current_term);
        terms.all(|current| current == term)
    };

    let snapshot = Folder::new();
    cluster.stop(restored).await;
    copy_files(&cluster.dirs[&restored].0, &snapshot.0);
    cluster.start(restored).await;

    cluster.cut(&[one, two], &[leader, restored, witness]);
    let writer = cluster.commit(&[leader, restored, witness]).await;
    let index = cluster.applied(writer);

    cluster.stop(restored).await;
    copy_files(&snapshot.0, &cluster.dirs[&restored].0);
    cluster.network.lock().unwrap().starved = Some(restored);
    cluster.start(restored).await;

    let has_stored_floor = || Floor::open(&cluster.dirs[&restored].0).unwrap().is_set();
    until(|| has_stored_floor() || !has_same_leader()).await;
    has_same_leader().then_some((roles, index))
}

/// Leaves only the restored member of [`lose_entry`] running, and the two that never had the entry.
async fn leave_majority_without_entry(seed: u64) -> (Cluster, [NodeId; 5], u64) {
    let (cluster, roles, index) = loop {
        let cluster = Cluster::new().await;
        if let Some((roles, index)) = lose_entry(&cluster, seed).await {
            break (cluster, roles, index);
        }
        for node in 1..=5 {
            cluster.stop(node).await;
        }
    };

    let [leader, restored, witness, ..] = roles;
    for node in [leader, witness, restored] {
        cluster.stop(node).await;
    }
    cluster.start(restored).await;
    cluster.network.lock().unwrap().cuts.clear();
    cluster.network.lock().unwrap().starved = None;

    (cluster, roles, index)
}

#[test]
#[ignore = "ci: slow"]
fn the_restored_disk_finds_a_member_that_votes_below_its_floor() {
    run(async {
        let (cluster, roles, _) = leave_majority_without_entry(SEEDS[0]).await;
        let [_, restored, _, one, two] = roles;

        MUTANT.set(Some(Mutant::VotesBelowFloor));
        let majority = [restored, one, two];
        let elected = tokio::time::timeout(15 * ELECTIONS, cluster.commit(&majority)).await;

        assert!(elected.is_ok(), "the scenario elects nobody, even without the floor");
    });
}

#[test]
#[ignore = "ci: slow"]
fn a_restored_member_catches_up_and_elects_nobody_who_lacks_its_lost_entries() {
    for seed in SEEDS {
        run(async {
            let (cluster, roles, index) = leave_majority_without_entry(seed).await;
            let [_, restored, witness, one, two] = roles;

            let majority = [restored, one, two];
            let elected = tokio::time::timeout(ELECTIONS, cluster.commit(&majority)).await;
            assert!(elected.is_err(), "seed {seed}: {elected:?} leads without a committed entry");

            // A candidate with the entry gets the restored member's vote, and needs it.
            cluster.stop(two).await;
            cluster.start(witness).await;
            cluster.commit(&[witness, restored, one]).await;
            until(|| cluster.applied(restored) > index).await;
            until(|| !cluster.group(restored).has_lost_entries()).await;
            assert!(!Floor::open(&cluster.dirs[&restored].0).unwrap().is_set());
        });
    }
}
