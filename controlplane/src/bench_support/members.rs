//! Simulated sidecars for benchmarks: real connections, polls and registrations, without a proxy.

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use documents::light_member::MemberName;
use net::light::{Backoff, LightClient, LightJoin, calls};
use tokio::runtime::Runtime;

use crate::mesh::{AppProtocol, Instance, POLL_TIME, Poll, Requested, Update, View};

/// Counters of the simulated sidecars.
#[derive(Debug, Default)]
pub struct MemberCounts {
    /// Number of simulated sidecars whose registration the cluster has stored.
    pub registered: AtomicUsize,
    /// Number of mesh updates received in which the documents of the watched Service had changed.
    pub changes: AtomicUsize,
    /// Failed polls.
    pub failures: AtomicUsize,
}

/// Simulated sidecars that poll the cluster until this value is dropped.
#[derive(Debug)]
pub struct SimulatedMembers {
    /// Counters shared with the simulated sidecars' tasks.
    pub counts: Arc<MemberCounts>,
    stop: Option<tokio::sync::oneshot::Sender<()>>,
}

impl SimulatedMembers {
    /// Starts all members at once. Tokens are assigned round-robin, and all members call the
    /// Service `watched`.
    ///
    /// # Errors
    /// If the thread cannot start.
    pub fn start(tokens: &[LightJoin], count: usize, watched: &MemberName) -> io::Result<Self> {
        let runtime: Runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (counts, (stop, stopped)) =
            (Arc::<MemberCounts>::default(), tokio::sync::oneshot::channel());
        for (number, join) in tokens.iter().cycle().take(count).enumerate() {
            runtime.spawn(poll(
                LightClient::new(join),
                number as u32,
                watched.clone(),
                counts.clone(),
            ));
        }
        std::thread::Builder::new()
            .name("members".into())
            .spawn(move || runtime.block_on(stopped))?;
        Ok(Self { counts, stop: Some(stop) })
    }
}

impl Drop for SimulatedMembers {
    fn drop(&mut self) {
        let _ = self.stop.take().map(|stop| stop.send(()));
    }
}

async fn poll(
    mut client: LightClient,
    number: u32,
    watched: MemberName,
    counts: Arc<MemberCounts>,
) {
    // These addresses are never called.
    let address = (Ipv4Addr::from_bits(0x7f40_0000 + number), 1).into();
    let instance = Instance::ready(address, [(80, AppProtocol::Http)].into());
    let (mut view, mut backoff, mut is_registered) = (View::default(), Backoff::default(), false);
    let documents = |view: &View| view.services.get(&watched).map(|it| it.documents.clone());
    loop {
        let wanted = Requested::Named([watched.clone()].into());
        let poll = Poll {
            tapped: Vec::new(),
            traffic: Default::default(),
            instance: Some(instance.clone()),
            wanted,
            version: view.version,
            checksum: view.checksum,
            clock_ms: None,
            has_outdated_interception: false,
        };
        match client
            .call_json::<Update>(calls::POLL, &poll, POLL_TIME + Duration::from_secs(2))
            .await
        {
            Ok(update) => {
                backoff.reset();
                if update.registered.is_some() && !std::mem::replace(&mut is_registered, true) {
                    counts.registered.fetch_add(1, Ordering::Relaxed);
                }
                let before = documents(&view);
                view.apply(update);
                counts.changes.fetch_add((documents(&view) != before).into(), Ordering::Relaxed);
            }
            Err(error) => {
                counts.failures.fetch_add(1, Ordering::Relaxed);
                backoff.wait_after(&error).await;
            }
        }
    }
}
