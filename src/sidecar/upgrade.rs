//! Replaces the process of a sidecar with the installed binary.
//!
//! The new process gets all sockets, the view with its certificate, the ID of the registration, and
//! the quotas. The old one serves until the new one has checked the program's health, and then drains.
//! A thread waits for the new process, so that the old one still applies each change meanwhile.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::thread::JoinHandle;

use controlplane::mesh::Agent;
use dataplane::shard::{RunState, UpgradePhase};
use shards::time::Nanos;

use super::proxy::MeshProxy;
use super::unreported::UsageKeeper;
use crate::node::upgrade::sidecar::{Handover, NewProcess, SidecarError, UpgradeRequest};
use crate::node::upgrade::{SharedSocket, UpgradeError};

/// The thread that starts the new process.
type Launcher = JoinHandle<Result<NewProcess, UpgradeError>>;

/// What a running sidecar keeps for its upgrade.
pub(super) struct Upgrader {
    /// The installed binary.
    pub(super) program: PathBuf,
    pub(super) sockets: Vec<SharedSocket>,
    /// The sidecar's `--keep-streams`, in seconds.
    pub(super) keep_streams: Option<u32>,
    /// Set once the sidecar is to stop, which aborts an upgrade.
    pub(super) is_interrupted: Arc<AtomicBool>,
    pub(super) running: Option<(UpgradeRequest, Launcher)>,
}

impl Upgrader {
    /// Begins to hand the sidecar over.
    pub(super) fn begin(&mut self, request: UpgradeRequest, proxy: &MeshProxy, agent: &Agent) {
        match self.launch(proxy, agent) {
            Ok(launcher) => self.running = Some((request, launcher)),
            Err(error) => request.respond(&Err(error.into())),
        }
    }

    fn launch(&self, proxy: &MeshProxy, agent: &Agent) -> Result<Launcher, SidecarError> {
        let state = agent.handover().ok_or(SidecarError::NotConfigured)?;
        let handover = Handover {
            program: self.program.clone(),
            sockets: self.sockets.clone(),
            state: serde_json::to_vec(&state).map_err(std::io::Error::from)?,
            limits: proxy.limits.clone(),
            is_interrupted: self.is_interrupted.clone(),
        };

        tracing::info!("upgrade: checking {}", self.program.display());
        Ok(std::thread::Builder::new().name("handover".into()).spawn(move || handover.run())?)
    }

    /// Whether [`Self::conclude`] would have to wait.
    pub(super) fn is_waiting(&self) -> bool {
        self.running.as_ref().is_some_and(|(_, launcher)| !launcher.is_finished())
    }

    /// Waits for the outcome of a running upgrade, and reports it. Returns whether another process
    /// serves, so that this one drains. That is also the case after a rollback.
    pub(super) fn conclude(
        &mut self,
        proxy: &MeshProxy,
        agent: &mut Agent,
        usage: &mut UsageKeeper,
    ) -> bool {
        let Some((request, launcher)) = self.running.take() else { return false };
        let outcome = launcher.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        let successor = match outcome {
            Ok(successor) => successor,
            Err(error) => {
                request.respond(&Err(error));
                return false;
            }
        };

        let seconds = request.keep_streams().or(self.keep_streams).unwrap_or(0);
        proxy.handle.upgrade.keep_streams(Nanos(u64::from(seconds) * Nanos::SECOND.0));
        proxy.set_upgrade_phase(UpgradePhase::Retire);
        proxy.order(RunState::Drain);
        agent.retire();
        usage.hand_over(successor.unreported.clone());
        self.sockets.clear();

        request.respond(&successor.outcome(&self.program));
        true
    }
}
