//! Lets a proxy-only node follow the cluster that has replaced its own.
//!
//! Such a node has no data of its own, so it needs no decision of an operator. It serves its last
//! routes until the new cluster has some.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use super::ControlPlane;
use crate::cluster::ServedKinds;

const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// The nodes move in this many groups, so that some of them always serve.
const GROUPS: usize = 3;
/// The time between two groups, in which a node drains, starts and joins.
const GROUP_DELAY: Duration = Duration::from_secs(10);

/// Whether the initial peers have last belonged to another cluster.
#[derive(Debug, Default)]
pub(super) struct Replaced(AtomicBool);

impl Replaced {
    pub(super) fn get(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

impl ControlPlane {
    /// On a proxy-only node with initial peers, calls `rejoin` once these belong to another cluster
    /// that serves at least as much. Does nothing on other nodes.
    ///
    /// # Errors
    /// If the thread cannot be started.
    pub fn follow_successor(
        self: &Arc<Self>,
        rejoin: impl FnOnce() + Send + 'static,
    ) -> io::Result<()> {
        if !self.peer.is_proxy_only || self.peer.discovery.is_none() {
            return Ok(());
        }

        let plane = Arc::downgrade(self);
        let follow = move || {
            if wait_for_successor(&plane).is_some() {
                rejoin();
            }
        };
        std::thread::Builder::new().name("successor".into()).spawn(follow).map(drop)
    }
}

/// Returns once it is this node's turn to join a successor. `None` if the node ends first.
fn wait_for_successor(plane: &Weak<ControlPlane>) -> Option<()> {
    let mut ready_since = None;

    loop {
        std::thread::sleep(PROBE_INTERVAL);
        let plane = plane.upgrade().filter(|plane| plane.require_unreleased().is_ok())?;
        let cluster = plane.cluster.get()?;

        let successor = cluster.find_successor(plane.peer.discovery.as_ref()?);
        let was_replaced = plane.replaced.0.swap(successor.is_some(), Ordering::Relaxed);
        if successor.is_some() && !was_replaced {
            tracing::warn!(
                "the initial peers belong to another cluster; this node serves its last configuration \
                 until that cluster has routes, and then joins it"
            );
        }

        let served_kinds = successor.and_then(|successor| successor.served_kinds);
        if served_kinds.is_none_or(|served_kinds| served_kinds < ServedKinds::of(&plane.known())) {
            continue;
        }
        let delay = GROUP_DELAY * (cluster.proxy_rank() % GROUPS) as u32;
        if ready_since.get_or_insert_with(Instant::now).elapsed() >= delay {
            return Some(());
        }
    }
}
