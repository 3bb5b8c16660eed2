//! The new process's side of an upgrade: receives sockets and state from the old process, and
//! reports readiness.

use std::fs::File;
use std::io;
use std::net::TcpListener;
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use dataplane::limits::LimitService;
use dataplane::publish::Publisher;
use dataplane::shard::{ShardHandle, UpgradePhase};
use dataplane::storage::loading::LoadRouter;
use dataplane::storage::transfer;
use driver::quic::Succession;
use proxy::ActiveConfig;
use rustix::net::sockopt::socket_peercred;
use sd_notify::NotifyState;
use shards::settings::Settings;
use store::journal::Position;
use store::persistence::Durability;

use super::channel::{Channel, Message, Offer, PARENT_VARIABLE, Purpose, SharedSocket};
use super::handover::set_phase;
use super::{catch_up, program};
use crate::node::cluster::mesh::MeshInbox;
use crate::node::config::quic_ports::InheritedQuic;
use crate::node::options::ServeOptions;
use crate::node::signals::Orders;
use crate::node::startup::cores::Placement;
use crate::node::startup::eviction_state;
use crate::node::startup::preload::Preload;
use crate::node::startup::shard_threads::ShardThreads;
use crate::node::startup::storage::NodeStorage;

/// How long the new process of an upgrade waits to learn the service mesh's instances.
const MESH_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of threads that the new process of an upgrade may have beyond those of the old one.
const THREAD_MARGIN: usize = 4;
/// Maximum length of the error text that the new process of an upgrade sends to the old one, so
/// that it fits into one message.
const MAX_REASON_CHARS: usize = 8_000;

/// Sockets and keys inherited from the previous process. Empty unless an upgrade started this
/// process.
#[derive(Debug, Default)]
pub(crate) struct Inheritance {
    predecessor: Option<(Channel, Offer)>,
    pub(crate) sockets: Vec<SharedSocket>,
    pub(crate) quic: InheritedQuic,
    /// The memfds with the keys from the previous process, on a node without a journal.
    keys: Vec<File>,
    quotas: Option<Arc<File>>,
    issuer_keys: Option<File>,
    invalidations: Option<File>,
    eviction_state: Option<File>,
    /// The sockets over which the previous process sends the commands of its Lua filters.
    filter_sockets: Vec<OwnedFd>,
    /// The socket over which the previous process sends the tasks of its Enqueue filters.
    pub(crate) task_socket: Option<OwnedFd>,
    /// The keys that this process has loaded while the previous one served.
    preload: Option<Preload>,
}

impl Inheritance {
    /// Receives sockets and keys, if an upgrade has started this process.
    pub(crate) fn receive(options: &ServeOptions) -> io::Result<Self> {
        let mut inherited = Self::default();
        let Some(channel) = channel_to_parent() else { return Ok(inherited) };
        loop {
            match channel.receive()? {
                (Message::Listener { label }, Some(fd)) => {
                    inherited.sockets.push(SharedSocket { label, fd: Arc::new(fd) });
                }
                (Message::Quic, Some(fd)) => inherited.quic.sockets.push(Arc::new(fd)),
                (Message::QuicSuccession, Some(fd)) => {
                    inherited.quic.succession = Some(Arc::new(Succession::after(Arc::new(fd))?));
                }
                (Message::Keys, Some(fd)) => inherited.keys.push(fd.into()),
                (Message::Quotas, Some(fd)) => inherited.quotas = Some(Arc::new(fd.into())),
                (Message::IssuerKeys, Some(fd)) => inherited.issuer_keys = Some(fd.into()),
                (Message::Invalidations, Some(fd)) => inherited.invalidations = Some(fd.into()),
                (Message::EvictionState, Some(fd)) => inherited.eviction_state = Some(fd.into()),
                (Message::Filters, Some(fd)) => inherited.filter_sockets.push(fd),
                (Message::Tasks, Some(fd)) => inherited.task_socket = Some(fd),
                (
                    Message::Listener { .. }
                    | Message::Keys
                    | Message::Quic
                    | Message::QuicSuccession,
                    None,
                ) => {
                    return Err(io::Error::other("too few file descriptors; raise `ulimit -n`"));
                }
                (Message::Preload(request), _) => {
                    let preload = catch_up::preload(options, &request, &channel).map_err(|error| {
                        // The old process also notices the exit.
                        let _ = channel.send(&failure(&error.to_string()), None);
                        io::Error::other(error)
                    });
                    inherited.preload = Some(preload?);
                }
                (Message::Start(offer), _) => {
                    if let Some(preload) = &mut inherited.preload {
                        preload.journal.end = Position(offer.journal_end.unwrap_or(0));
                    }
                    if offer.purpose == Purpose::Rollback {
                        // `ps` would show the name `exe`.
                        let _ = rustix::thread::set_name(c"corelane");
                    }
                    return Ok(Self { predecessor: Some((channel, offer)), ..inherited });
                }
                _ => {}
            }
        }
    }

    fn offer(&self) -> Option<&Offer> {
        self.predecessor.as_ref().map(|(_, offer)| offer)
    }

    /// The placement of the shards, if they have begun to load the keys.
    pub(crate) fn preloaded_cores(&self) -> Option<Vec<Placement>> {
        self.preload.as_ref().map(|preload| preload.cores.clone())
    }

    pub(crate) fn take_preload(&mut self) -> Option<Preload> {
        self.preload.take()
    }

    /// Whether this process is the dry run of an upgrade, which only validates flags and
    /// configuration.
    pub(crate) fn is_check(&self) -> bool {
        self.offer().is_some_and(|offer| offer.purpose == Purpose::Check)
    }

    /// In the dry run of an upgrade, checks that the host allows the threads of both processes.
    /// Otherwise the old one would give up its keys, and neither binary could start.
    pub(crate) fn check_threads(&self) -> Result<(), String> {
        let Some((channel, _)) = self.predecessor.as_ref().filter(|_| self.is_check()) else {
            return Ok(());
        };
        let old = socket_peercred(&channel.0).ok().and_then(|peer| {
            std::fs::read_dir(format!("/proc/{}/task", peer.pid.as_raw_nonzero())).ok()
        });
        // The threads of this process end before the new one starts.
        let own = std::fs::read_dir("/proc/self/task").map_or(0, Iterator::count);
        let needed = (old.map_or(0, Iterator::count) + THREAD_MARGIN).saturating_sub(own);
        match host_info::spare_threads(needed) {
            spare if spare < needed => Err(format!(
                "an upgrade needs {needed} further threads, and the host allows {spare}; raise \
                 `ulimit -u` or TasksMax, or restart the node"
            )),
            _ => Ok(()),
        }
    }

    /// The binary that the next upgrade starts.
    pub(crate) fn program(&self) -> PathBuf {
        self.offer().map_or_else(program::installed, |offer| offer.program.clone())
    }

    /// Whether an upgrade has started this process.
    pub(crate) fn has_predecessor(&self) -> bool {
        self.predecessor.is_some()
    }

    /// Applies the values that CONFIG SET has changed in the old process.
    pub(crate) fn carry_settings(&self, settings: &mut Settings) {
        settings.sources.is_upgrade = self.has_predecessor();
        if let Some(offer) = self.offer() {
            super::settings::apply(&offer.settings, &offer.replaced_settings, settings);
        }
    }

    /// The durability for the new process of an upgrade: `configured`, unless that would switch the
    /// journal on or off. Such a change would lose the keys, so it needs a restart.
    pub(crate) fn durability(&self, configured: Durability) -> Durability {
        match (self.offer().map(|offer| offer.has_journal), configured) {
            (Some(false), _) => Durability::None,
            (Some(true), Durability::None) => Durability::Everysec,
            _ => configured,
        }
    }

    pub(crate) fn peer_port(&self) -> Option<Arc<TcpListener>> {
        let socket = self.sockets.iter().find(|socket| socket.label == SharedSocket::PEER)?;
        Some(Arc::new(socket.fd.try_clone().ok()?.into()))
    }

    /// In the new process of an upgrade, keeps the shards from accepting connections yet, so that a
    /// failed start affects no client. If keys were passed in memory, returns the router for
    /// [`Self::load_keys`].
    pub(crate) fn stand_by(
        &self,
        shards: &[Arc<ShardHandle>],
        storage: &mut NodeStorage,
    ) -> Option<LoadRouter> {
        let offer = self.offer()?;
        shards.iter().for_each(|shard| shard.upgrade.set_phase(UpgradePhase::Standby));
        self.eviction_state.iter().for_each(|file| eviction_state::load(file, shards));
        if self.keys.is_empty() {
            return None;
        }
        storage.seed = offer.seed;
        storage.prepare_import(shards.len())
    }

    /// In the new process of an upgrade, keeps the mesh gateway from accepting connections yet.
    pub(crate) fn hold_mesh_gateway(&self, mesh: &MeshInbox) {
        if self.has_predecessor() {
            mesh.set_upgrade_phase(UpgradePhase::Standby);
        }
    }

    pub(crate) fn load_keys(&mut self, homes: LoadRouter) -> Result<(), String> {
        transfer::import(std::mem::take(&mut self.keys), homes)
            .map_err(|error| format!("cannot load the keys of the previous process: {error}"))
    }

    /// Lets the shards of an upgrade's new process accept connections, once it knows the service
    /// mesh instances that its routes use.
    pub(crate) fn take_over(
        &mut self,
        shards: &ShardThreads,
        mesh: &MeshInbox,
        orders: &Orders,
        limits: &LimitService,
        served: &Publisher<ActiveConfig>,
    ) {
        let Some(offer) = self.offer() else { return };
        if offer.has_mesh {
            let deadline = Instant::now() + MESH_TIMEOUT;
            while mesh.latest().is_none() && Instant::now() < deadline {
                std::thread::sleep(Duration::from_millis(10));
            }
            orders.follow_names();
            orders.listeners(); // returns when the control thread serves the instances
        }
        if let Some(failing) = &offer.failing_endpoints {
            served.subscribe().get().presume_healthy(failing);
        }
        if let Some(file) = &self.issuer_keys
            && let Err(error) = super::issuer_keys::import(file, served.subscribe().get())
        {
            tracing::warn!(%error, "cannot read the issuers' keys of the previous process");
        }
        if let Some(file) = &self.invalidations
            && let Err(error) = shards.handles[0].response_cache.inherit_invalidations(file)
        {
            tracing::warn!(%error, "cannot follow the cache invalidations of the previous process");
        }
        self.quotas.iter().for_each(|quotas| limits.inherit(quotas.clone()));
        super::filter_sockets::serve(std::mem::take(&mut self.filter_sockets), &shards.handles);
        if let Err(error) = self.take_over_quic(served.subscribe().get()) {
            tracing::error!(%error, "cannot direct new HTTP/3 connections to this process");
        }
        set_phase(shards, UpgradePhase::Serve);
        mesh.set_upgrade_phase(UpgradePhase::Serve);
    }

    fn take_over_quic(&self, served: &ActiveConfig) -> io::Result<()> {
        let Some(succession) = &self.quic.succession else { return Ok(()) };

        succession.announce()?;
        served.quic_ports().try_for_each(|(_, port)| port.take_over())
    }

    pub(crate) fn report_checked(&self) {
        self.report(&Message::Checked { can_preload: true });
    }

    /// Tells the old process, or else the service manager, that the node is ready. Closes the
    /// inherited sockets that are not in use.
    pub(crate) fn report_ready(&mut self) {
        if self.predecessor.is_none()
            && let Err(error) = sd_notify::notify(&[NotifyState::Ready])
        {
            tracing::warn!(target: "corelane::serve", %error, "cannot notify the service manager that the node is ready");
        }
        self.report(&Message::Ready { pid: std::process::id() });
        super::unused_listeners::shut_down(std::mem::take(self).sockets);
    }

    pub(crate) fn report_failure(&self, reason: &str) {
        self.report(&failure(reason));
    }

    fn report(&self, message: &Message) {
        if let Some((channel, _)) = &self.predecessor
            && let Err(error) = channel.send(message, None)
        {
            tracing::warn!(%error, "the previous process does not listen");
        }
    }
}

pub(super) fn failure(reason: &str) -> Message {
    Message::Failed { reason: reason.chars().take(MAX_REASON_CHARS).collect() }
}

/// Returns standard input as the channel to the old process of an upgrade, if its peer is the
/// process in `CORELANE_UPGRADE_FROM`. The peer is checked because commands run by jobs inherit
/// that variable, but not the channel.
pub(super) fn channel_to_parent() -> Option<Channel> {
    let parent: i32 = std::env::var(PARENT_VARIABLE).ok()?.parse().ok()?;
    let fd = io::stdin().as_fd().try_clone_to_owned().ok()?;
    (socket_peercred(&fd).ok()?.pid.as_raw_nonzero().get() == parent).then_some(Channel(fd))
}
