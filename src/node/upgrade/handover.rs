//! The main thread of a running node: performs upgrades, and shuts down the node's components in
//! order.

use std::fs::File;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use base::time::Nanos;
use controlplane::ControlPlane;
use controlplane::admin::AdminHandle;
use dataplane::limits::LimitService;
use dataplane::publish::Publisher;
use dataplane::replication::Replication;
use dataplane::shard::{RunState, UpgradePhase};
use kubernetes::Controller;
use proxy::ActiveConfig;
use rustix::process::{Pid, Signal, kill_process};
use sd_notify::NotifyState;
use shards::settings::Settings;

use super::channel::{Offer, Purpose, SharedSocket};
use super::preloading::Preloaded;
use super::requests::{Client, Event, Requests};
use super::successor::{Launch, MemoryFiles, Successor, memory_file};
use super::{NodeFlags, StartError, UpgradeError};
use crate::node::cluster::mesh::MeshInbox;
use crate::node::cluster::scheduler::Jobs;
use crate::node::enqueue::TaskBridge;
use crate::node::signals::Orders;
use crate::node::startup::eviction_state;
use crate::node::startup::shard_threads::ShardThreads;
use crate::node::startup::storage::{Journal, NodeStorage};

const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Time after which the check of the new binary is repeated before the handover.
const MAX_CHECK_AGE: Duration = Duration::from_secs(5);
/// Maximum number of unhealthy endpoint addresses that an upgrade passes to the new process.
const MAX_FAILING_ENDPOINTS: usize = 256;

/// The components of a node that has finished starting.
pub(crate) struct RunningNode {
    pub(crate) shards: ShardThreads,
    pub(crate) storage: NodeStorage,
    pub(crate) journal: Option<Journal>,
    pub(crate) replication: Arc<Replication>,
    pub(crate) limits: Arc<LimitService>,
    pub(crate) mesh: Arc<MeshInbox>,
    pub(crate) jobs: Jobs,
    pub(crate) tasks: Arc<TaskBridge>,
    pub(crate) plane: Arc<ControlPlane>,
    pub(crate) admin: AdminHandle,
    pub(crate) orders: Orders,
    pub(crate) kubernetes: Option<Controller>,
    /// The listeners opened by flags. The proxy's listeners belong to the control thread.
    pub(crate) sockets: Vec<SharedSocket>,
    /// The settings from flags and files, without the values of CONFIG SET.
    pub(crate) configured: Arc<Mutex<Settings>>,
    pub(crate) served: Publisher<ActiveConfig>,
    /// The binary that an upgrade starts.
    pub(crate) program: PathBuf,
    pub(crate) flags: NodeFlags,
}

/// Sets the upgrade phase of all shards.
pub(super) fn set_phase(shards: &ShardThreads, phase: UpgradePhase) {
    for (shard, waker) in shards.handles.iter().zip(&shards.wakers) {
        shard.upgrade.set_phase(phase);
        waker.wake();
    }
}

impl RunningNode {
    /// Serves until the shards have ended, after a signal or an upgrade.
    ///
    /// # Errors
    /// Returns a one-line error message for the operator.
    pub(crate) fn run(mut self, requests: &Requests) -> Result<(), String> {
        let mut outcome = Ok(());
        while let Ok(event) = requests.events.recv() {
            let mut client = match event {
                Event::Upgrade(client) => client,
                Event::ShardsEnded(ended) => {
                    outcome = outcome.and(ended);
                    break;
                }
            };
            let upgraded = self.upgrade(&mut client);
            match &upgraded {
                Ok(pid) => tracing::info!("upgrade: process {pid} serves, and this one drains"),
                Err(error @ UpgradeError::NoSuccessor { .. }) => outcome = Err(error.to_string()),
                Err(error) => tracing::error!("upgrade: {error}"),
            }
            requests.requester.is_busy.store(self.is_stopping(), Ordering::Release);
            client.respond(&upgraded);
        }
        self.kubernetes.iter().for_each(Controller::close);
        self.limits.close();
        self.replication.close();
        self.jobs.close();
        self.plane.close();
        // The journal holds the lock of the data directory.
        if let Some(path) = self.storage.path.as_deref().filter(|_| self.journal.is_some()) {
            eviction_state::save_to(path, &self.shards.handles);
        }
        self.journal.take().into_iter().for_each(Journal::close);
        // Last, since its drain may outlast the timeout of a service manager.
        self.mesh.close();
        outcome
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.shards.handles.iter().any(|shard| shard.run_state() != RunState::Run)
    }

    /// Performs an upgrade and returns the PID of the new process.
    fn upgrade(&mut self, client: &mut Client) -> Result<u32, UpgradeError> {
        self.flags.plan(client.settings.flags.take(), self.journal.is_some())?;
        let seconds = client.settings.keep_streams_seconds.or(self.flags.keep_streams());
        let stream_timeout = Nanos(u64::from(seconds.unwrap_or(0)) * Nanos::SECOND.0);
        self.shards.handles.iter().for_each(|shard| shard.upgrade.keep_streams(stream_timeout));
        self.mesh.keep_streams(stream_timeout);

        self.check_preconditions()?;
        tracing::info!("upgrade: checking {}", self.program.display());
        let (can_preload, checked_at) = (self.check_program()?.can_preload, Instant::now());
        let preloaded = self.preload(can_preload, client)?;
        // Loading may take minutes, in which the files can become invalid for both binaries.
        if preloaded.is_some() || checked_at.elapsed() > MAX_CHECK_AGE {
            self.check_program()?;
        }
        self.hand_over(preloaded, client)
    }

    /// Lets the new binary read the flags and the configuration, and checks that the upgrade is
    /// still possible afterwards.
    fn check_program(&self) -> Result<Successor, UpgradeError> {
        let sockets = [self.sockets.clone(), self.orders.listeners()].concat();
        let check = self
            .launch(self.offer(Purpose::Check), &sockets, &MemoryFiles::default(), None)
            .map_err(|cause| UpgradeError::Rejected { program: self.program.clone(), cause })?;
        self.check_disk()?;
        self.check_preconditions()?;
        Ok(check)
    }

    /// Passes the node to a new process, and returns its PID.
    fn hand_over(
        &mut self,
        preloaded: Option<Preloaded>,
        client: &mut Client,
    ) -> Result<u32, UpgradeError> {
        let quotas = Arc::new(memory_file("quotas")?);
        let issuer_keys = Some(super::issuer_keys::export(self.served.subscribe().get())?);
        let (task_socket, offered_task_socket) = UnixStream::pair()?;
        let mut files = MemoryFiles {
            keys: self.create_key_files()?,
            quotas: Some(quotas.clone()),
            issuer_keys,
            invalidations: Some(self.shards.handles[0].response_cache.export_invalidations()?),
            eviction_state: self.export_eviction_state(),
            filters: super::filter_sockets::FilterSockets::new(self.shards.handles.len())?,
            tasks: Some(offered_task_socket),
        };

        // From here on, this process cannot take its keys back.
        self.jobs.drain_for_upgrade();
        let held_tasks = self.tasks.hold_for_upgrade();
        self.jobs.close_for_upgrade();
        self.wait_for_scripts(None);
        self.plane.step_down();
        let preloaded = preloaded.and_then(|it| self.if_following(it, client));
        let export_error = self.release_cache()?;
        if export_error.is_some() {
            files.keys.clear();
        }
        let (mut offer, rollback) = (self.offer(Purpose::Upgrade), self.offer(Purpose::Rollback));
        let sockets = self.release_data_directory(quotas);
        let loss = export_error.or(self.storage.journal.failure().map(str::to_owned));
        offer.journal_end = self.storage.journal.written().map(|position| position.0);
        // Only a full recovery finds the end of a failed journal.
        let preloaded = preloaded.filter(|_| loss.is_none());
        let preloaded =
            preloaded.and_then(|it| self.if_following(it, client)).map(|it| it.successor);
        // Beside a preloaded process, freeing the keys can wait until that serves.
        if preloaded.is_none() {
            set_phase(&self.shards, UpgradePhase::DropKeys);
        }
        let outcome = match self.launch(offer, &sockets, &files, preloaded) {
            Ok(successor) => Ok((successor.pid, None)),
            Err(StartError::Interrupted) => Err(UpgradeError::ShuttingDown),
            Err(new) => {
                set_phase(&self.shards, UpgradePhase::DropKeys);
                match self.launch(rollback, &sockets, &files, None) {
                    Ok(successor) => Ok((successor.pid, Some(new))),
                    Err(StartError::Interrupted) => Err(UpgradeError::ShuttingDown),
                    Err(previous) => Err(UpgradeError::NoSuccessor { new, previous }),
                }
            }
        };
        if let Ok((pid, _)) = &outcome {
            files.filters.connect(&self.shards.handles);
            // Closing the offered end tells the bridge if the new process has not taken it.
            files.tasks = None;
            if let Some(tasks) = held_tasks {
                tasks.forward_to(task_socket);
            }
            self.retire(*pid);
        }
        for (shard, waker) in self.shards.handles.iter().zip(&self.shards.wakers) {
            shard.order(RunState::Drain, waker);
        }
        self.mesh.order(RunState::Drain);
        match (outcome?, loss) {
            ((pid, _), Some(cause)) => Err(UpgradeError::KeysLost { pid, cause }),
            ((pid, Some(cause)), None) => {
                Err(UpgradeError::RolledBack { program: self.program.clone(), pid, cause })
            }
            ((pid, None), None) => Ok(pid),
        }
    }

    pub(super) fn offer(&self, purpose: Purpose) -> Offer {
        let configured = self.configured.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let current = self.shards.settings.subscribe().get().clone();
        let failing: Vec<_> = self.served.subscribe().get().failing_endpoints().collect();
        Offer {
            purpose,
            program: self.program.clone(),
            has_journal: self.journal.is_some(),
            seed: self.storage.seed,
            has_mesh: self.mesh.latest().is_some(),
            settings: super::settings::changes(&configured, &current),
            replaced_settings: super::settings::changes(&current, &configured),
            failing_endpoints: (failing.len() <= MAX_FAILING_ENDPOINTS).then_some(failing),
            journal_end: None,
            arguments: self.flags.next().filter(|_| purpose != Purpose::Rollback),
        }
    }

    fn launch(
        &self,
        offer: Offer,
        sockets: &[SharedSocket],
        files: &MemoryFiles,
        preloaded: Option<Successor>,
    ) -> Result<Successor, StartError> {
        Launch { offer, sockets, files, is_interrupted: &|| self.is_stopping() }.run(preloaded)
    }

    /// Runs while the shards serve, so that it does not lengthen the pause of Redis clients.
    fn export_eviction_state(&self) -> Option<File> {
        let exported = memory_file("eviction")
            .and_then(|file| eviction_state::export(&self.shards, &file).map(|()| file));

        exported
            .inspect_err(|error| tracing::warn!(%error, "upgrade: cannot pass the eviction state"))
            .ok()
    }

    /// Creates one memfd per shard for passing its keys to the new process, unless the journal or
    /// other nodes have the keys.
    fn create_key_files(&self) -> std::io::Result<Vec<Arc<File>>> {
        if !self.exports_keys() {
            return Ok(Vec::new());
        }
        let files = self.shards.handles.iter().map(|_| memory_file("keys").map(Arc::new));
        let files = files.collect::<Result<Vec<_>, _>>()?;
        for (shard, file) in self.shards.handles.iter().zip(&files) {
            shard.upgrade.export_keys_to(file);
        }
        Ok(files)
    }

    /// Closes the Redis connections and stops replication. Returns the reason if the keys could not
    /// be exported.
    fn release_cache(&self) -> Result<Option<String>, UpgradeError> {
        set_phase(&self.shards, UpgradePhase::ReleaseCache);
        let outcomes = || self.shards.handles.iter().map(|shard| shard.upgrade.released());
        while outcomes().any(|outcome| outcome.is_none()) {
            if self.is_stopping() {
                return Err(UpgradeError::ShuttingDown);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        self.replication.close();
        Ok(outcomes().flatten().find_map(|outcome| Some(outcome.as_ref().err()?.to_string())))
    }

    /// Stops all writers of the data directory and unlocks it. Returns all listeners of the node.
    fn release_data_directory(&mut self, quotas: Arc<File>) -> Vec<SharedSocket> {
        self.admin.stop_accepting();
        let peer_port = self.plane.release().map(|listener| SharedSocket {
            label: SharedSocket::PEER.into(),
            fd: Arc::new(listener.into()),
        });
        let mut sockets = std::mem::take(&mut self.sockets);
        sockets.extend(self.orders.stop_reloading().into_iter().chain(peer_port));
        self.limits.detach(quotas);
        self.journal.take().into_iter().for_each(Journal::close);
        self.storage.without_keys = None;
        sockets
    }

    /// Hands the listeners over to the new process `successor`, and makes it the main process for
    /// the service manager.
    fn retire(&self, successor: u32) {
        set_phase(&self.shards, UpgradePhase::Retire);
        self.mesh.set_upgrade_phase(UpgradePhase::Retire);
        if let Err(error) = sd_notify::notify(&[NotifyState::MainPid(successor)]) {
            tracing::warn!(%error, "cannot tell the service manager about the new process");
        }

        let Some(pid) = Pid::from_raw(successor as i32) else { return };
        super::service_manager::exit_if_successor_fails(pid);
        if self.orders.has_missed_reload() {
            let _ = kill_process(pid, Signal::HUP); // fails only if the process has ended
        }
    }
}
