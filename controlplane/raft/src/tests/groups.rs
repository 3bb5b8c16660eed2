//! Tests of Raft groups on loopback: snapshots for new members, and restarts.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use openraft::RaftSnapshotBuilder;
use openraft::storage::RaftStateMachine;
use tokio::net::TcpListener;

use super::{Folder, Memory};
use crate::compaction::MAX_BYTES;
use crate::machine::Machine;
use crate::peer::tests::endpoint;
use crate::peer::{Authority, Service, Services, serve};
use crate::snapshot::{FILE, load};
use crate::{Group, NodeId, Settings, SnapshotWriter, StateMachine};

const SERVICE: u8 = 1;
/// Size of the test snapshot. It is large enough to be sent in several writes.
const STATE_BYTES: usize = 200_000;

/// A test state machine with a fixed-size snapshot. It records the size of the last snapshot that
/// it restored.
struct Restored(Arc<AtomicUsize>);

impl StateMachine for Restored {
    fn apply(&mut self, _: &[u8]) -> Vec<u8> {
        Vec::new()
    }

    fn snapshot(&self) -> SnapshotWriter {
        Box::new(|to| to.write_all(&vec![7; STATE_BYTES]))
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), String> {
        self.0.store(snapshot.iter().filter(|byte| **byte == 7).count(), Ordering::Release);
        Ok(())
    }
}

struct Node {
    group: Arc<Group>,
    address: String,
    restored: Arc<AtomicUsize>,
    dir: Folder,
}

async fn start(authority: &Authority, node: NodeId, dir: Folder) -> Node {
    let (endpoint, restored) = (endpoint(authority, node), Arc::default());
    let settings =
        Settings { node, dir: dir.0.clone(), service: SERVICE, directory: node, salt: 1 };
    let machine = Box::new(Restored(Arc::clone(&restored)));
    let group = Arc::new(Group::start(settings, endpoint.clone(), machine).await.unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let services = Services::from([(SERVICE, group.clone() as Arc<dyn Service>)]);
    tokio::spawn(serve(listener, endpoint, Arc::new(services)));
    Node { group, address, restored, dir }
}

async fn start_leader(authority: &Authority) -> Node {
    let leader = start(authority, 1, Folder::new()).await;
    leader.group.found(1, &leader.address).await.unwrap();
    until(|| leader.group.status().leader == Some(1)).await;
    leader
}

pub(super) async fn until(condition: impl Fn() -> bool) {
    while !condition() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

pub(super) fn run(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let limited = async { tokio::time::timeout(Duration::from_secs(120), test).await };
    runtime.block_on(limited).expect("the test finishes");
}

#[test]
#[ignore = "ci: slow"]
fn a_new_member_gets_the_snapshot_of_a_purged_log() {
    run(async {
        let authority = Authority::create().unwrap();
        let leader = start_leader(&authority).await;
        for _ in 0..40 {
            leader.group.propose(vec![0; MAX_BYTES / 32]).await.unwrap();
        }
        until(|| leader.group.metrics().purged.is_some()).await;

        let member = start(&authority, 2, Folder::new()).await;
        leader.group.add(2, &member.address).await.unwrap();
        until(|| member.restored.load(Ordering::Acquire) == STATE_BYTES).await;
        until(|| leader.group.status().behind.get(&2) == Some(&0)).await;
        tokio::join!(leader.group.stop(), member.group.stop());
    });
}

#[test]
#[ignore = "ci: slow"]
fn an_abandoned_change_of_voters_is_completed() {
    run(async {
        let authority = Authority::create().unwrap();
        let leader = start_leader(&authority).await;
        let member = start(&authority, 2, Folder::new()).await;
        leader.group.add(2, &member.address).await.unwrap();
        let third = start(&authority, 3, Folder::new()).await;
        leader.group.add(3, &third.address).await.unwrap();

        // One poll sends the first step, and dropping the future leaves out the second.
        assert!(leader.group.set_voters([1, 2, 3].into()).now_or_never().is_none());
        let voters =
            || member.group.metrics().membership_config.membership().get_joint_config().clone();
        until(|| voters().len() == 1 && voters()[0].len() == 3).await;
        tokio::join!(leader.group.stop(), member.group.stop(), third.group.stop());
    });
}

#[test]
#[ignore = "ci: slow"]
fn a_restarted_leader_does_not_resume_its_term() {
    run(async {
        let authority = Authority::create().unwrap();
        let Node { group, dir, .. } = start_leader(&authority).await;
        group.propose(Vec::new()).await.unwrap();
        let term = group.metrics().current_term;
        group.stop().await;

        let restarted = start(&authority, 1, dir).await;
        until(|| restarted.group.metrics().state.is_leader()).await;
        assert!(restarted.group.metrics().current_term > term);
        restarted.group.stop().await;
    });
}

/// openraft requests the snapshot repeatedly while a member is down, on the heartbeat thread, so
/// that call must not read the file.
#[test]
fn get_current_snapshot_does_not_read_the_file() {
    run(async {
        let dir = Folder::new();
        let mut machine = Machine::open(&dir.0, Box::new(Memory::default())).unwrap();
        let built = machine.build_snapshot().await.unwrap();
        std::fs::write(dir.0.join(FILE), "damaged").unwrap();
        let current = machine.get_current_snapshot().now_or_never().unwrap().unwrap().unwrap();
        assert_eq!(current.meta, built.meta);
        assert!(load(current).is_err());
    });
}
