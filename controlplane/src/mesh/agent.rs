//! A sidecar's link to the control plane: it keeps the sidecar's mesh configuration, certificate
//! and registration current.

use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use atomic_file::stored_file::{self, PreparedFile};
use base::tap::TapPoll;
use net::light::{Backoff, Enrolment, LightClient, LightError, LightJoin, RoleToken, calls};
use net::runtime::start_runtime;
use raft::peer::NodeKey;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::AbortHandle;

use super::{
    Credentials, Instance, POLL_TIME, Poll, Requested, SidecarSpec, SidecarStatus, Snapshot,
    TrafficWindow, Update, Version, View, admin, dns, taps,
};

/// Name of the file in `--data-dir` in which a sidecar saves its mesh configuration and
/// certificate.
const FILE: &str = "sidecar";
/// Timeout of a call to a node, in addition to the time for which the node may hold a long poll.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// An event that the sidecar's control plane client reports to the rest of the sidecar.
#[derive(Debug)]
pub enum AgentEvent {
    /// The sidecar's mesh configuration or certificate has changed.
    Changed(Arc<Snapshot>),
    /// The cluster has registered the sidecar's service instance under this address. The flag tells
    /// whether it is listed as ready.
    Registered(SocketAddr, bool),
    /// The control plane rejected the join token, and the agent has stopped.
    Rejected(String),
}

/// The state that is saved in `--data-dir` across restarts.
#[derive(Serialize, Deserialize)]
struct Saved {
    /// The `--join` token that the state was saved with. The file is ignored if the token differs.
    token: RoleToken,
    enrolment: Enrolment,
    snapshot: Arc<Snapshot>,
}

/// The state with which the new process of an upgrade continues, even while no node responds.
/// Different releases exchange it, so it may only gain optional fields.
#[derive(Serialize, Deserialize)]
pub struct AgentHandover {
    enrolment: Enrolment,
    snapshot: Arc<Snapshot>,
    /// The ID under which the instance is registered.
    instance: u64,
}

/// The handle to the thread that connects a sidecar to the control plane.
#[derive(Debug)]
pub struct Agent {
    runtime: Handle,
    client: LightClient,
    instance: watch::Sender<Option<Instance>>,
    snapshots: watch::Receiver<Option<Arc<Snapshot>>>,
    /// The tasks that serve the admin port and DNS.
    servers: Vec<AbortHandle>,
    /// Each forwarded query holds its socket until it has a response.
    dns_sockets: Vec<Weak<tokio::net::UdpSocket>>,
    has_successor: Arc<AtomicBool>,
    /// Whether the first mesh configuration and certificate came from an earlier process.
    pub is_restored: bool,
}

struct Poller {
    client: LightClient,
    token: RoleToken,
    wanted: Requested,
    file: Option<PathBuf>,
    view: View,
    credentials: Option<Arc<Credentials>>,
    has_changed: bool,
    snapshots: watch::Sender<Option<Arc<Snapshot>>>,
    report: Box<dyn Fn(AgentEvent) + Send + Sync>,
    status: Arc<dyn SidecarStatus>,
    traffic: TrafficWindow,
    /// The active taps (live request traces) that the control plane listed in its last update.
    taps: Vec<TapPoll>,
    /// Set to make the poller leave the instance ID and the file to the new process of an upgrade.
    has_successor: Arc<AtomicBool>,
}

impl Agent {
    /// Starts the agent, which polls the control plane. `report` runs on the agent's thread.
    ///
    /// # Errors
    /// If the data directory or the thread cannot be created.
    pub fn start(
        join: &LightJoin,
        spec: &SidecarSpec,
        data_dir: Option<&Path>,
        inherited: Option<AgentHandover>,
        status: Arc<dyn SidecarStatus>,
        report: Box<dyn Fn(AgentEvent) + Send + Sync>,
    ) -> io::Result<Self> {
        if let Some(directory) = data_dir {
            std::fs::DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(
                |error| io::Error::other(format!("--data-dir {}: {error}", directory.display())),
            )?;
        }
        let (snapshots, latest) = watch::channel(None);
        let has_successor = Arc::<AtomicBool>::default();
        let mut client = LightClient::new(join);
        client.set_instance(inherited.as_ref().map(|it| it.instance));
        client.set_token_file(spec.token_file.clone());
        let mut poller = Poller {
            client: client.another(),
            token: join.token.clone(),
            wanted: spec.wanted(),
            file: data_dir.map(|directory| directory.join(FILE)),
            view: View::default(),
            credentials: None,
            has_changed: false,
            snapshots,
            report,
            status,
            traffic: TrafficWindow::new(Instant::now()),
            taps: Vec::new(),
            has_successor: has_successor.clone(),
        };
        let is_restored = match inherited {
            Some(inherited) => {
                poller.resume(inherited.enrolment, &inherited.snapshot);
                true
            }
            None => poller.restore(),
        };
        let (runtime, (instance, instances)) = (start_runtime("agent")?, watch::channel(None));
        runtime.spawn(poller.run(instances));
        Ok(Self {
            runtime,
            client,
            instance,
            snapshots: latest,
            servers: Vec::new(),
            dns_sockets: Vec::new(),
            has_successor,
            is_restored,
        })
    }

    /// The state for the new process of an upgrade; `None` before the first view has arrived.
    pub fn handover(&self) -> Option<AgentHandover> {
        let snapshot = self.snapshots.borrow().clone()?;
        let enrolment = self.client.enrolment();
        Some(AgentHandover { enrolment, snapshot, instance: self.client.instance() })
    }

    /// Leaves the registration, the data directory, the admin port and DNS to the new process of an
    /// upgrade. The view stays current, since policies also apply to the streams that remain here.
    pub fn retire(&mut self) {
        self.has_successor.store(true, Ordering::Release);
        self.instance.send_replace(None);
        self.servers.drain(..).for_each(|server| server.abort());
    }

    /// Whether a DNS query still waits for its upstream server after [`Self::retire`].
    pub fn has_open_queries(&self) -> bool {
        self.servers.is_empty() && self.dns_sockets.iter().any(|socket| socket.strong_count() > 0)
    }

    /// Registers the instance, or changes its readiness.
    pub fn register(&self, instance: Instance) {
        let instance = Some(instance);
        self.instance.send_if_modified(|old| std::mem::replace(old, instance.clone()) != instance);
    }

    /// Deregisters the instance, and waits briefly for the cluster to commit the removal. Returns
    /// whether an instance was registered.
    pub fn deregister(&mut self) -> bool {
        if self.instance.send_replace(None).is_none() {
            return false;
        }
        let attempts = async {
            let mut backoff = Backoff::default();
            while let Err(error @ LightError::Unavailable(_)) =
                self.client.call(calls::DEREGISTER, &[], CALL_TIMEOUT).await
            {
                backoff.wait_after(&error).await;
            }
        };
        // If this fails, the lease ends the registration.
        let _ = self.runtime.block_on(async { tokio::time::timeout(CALL_TIMEOUT, attempts).await });
        true
    }

    /// Creates a separate connection to the cluster nodes for rate limit calls.
    pub fn limit_link(&self) -> super::LimitLink {
        super::LimitLink::new(self.runtime.clone(), self.client.another())
    }

    /// Serves `/healthz`, `/readyz`, `/metrics` and the probes of the pod.
    ///
    /// # Errors
    /// If the socket cannot be registered.
    pub fn serve_admin(
        &mut self,
        listener: TcpListener,
        status: Arc<dyn SidecarStatus>,
        prober: super::Prober,
    ) -> io::Result<()> {
        listener.set_nonblocking(true)?;
        let _context = self.runtime.enter();
        let server = admin::serve(tokio::net::TcpListener::from_std(listener)?, status, prober);
        self.servers.push(self.runtime.spawn(server).abort_handle());
        Ok(())
    }

    /// Answers DNS queries for Services, with short names in `namespace`.
    ///
    /// # Errors
    /// If the socket cannot be registered.
    pub fn serve_dns(&mut self, socket: UdpSocket, namespace: &str) -> io::Result<()> {
        socket.set_nonblocking(true)?;
        let _context = self.runtime.enter();
        let socket = Arc::new(tokio::net::UdpSocket::from_std(socket)?);
        self.dns_sockets.push(Arc::downgrade(&socket));

        let server = dns::serve(socket, namespace.into(), self.snapshots.clone());
        self.servers.push(self.runtime.spawn(server).abort_handle());
        Ok(())
    }
}

impl Poller {
    /// Continues with the mesh configuration saved in the data directory, if there is one for this
    /// token.
    fn restore(&mut self) -> bool {
        let Some(file) = &self.file else { return false };
        let saved = stored_file::read::<Saved>(file, FILE).unwrap_or_else(|error| {
            tracing::warn!("{error}; waiting for the control plane instead");
            None
        });
        let Some(saved) = saved.filter(|saved| saved.token == self.token) else { return false };
        self.resume(saved.enrolment, &saved.snapshot);
        true
    }

    fn resume(&mut self, enrolment: Enrolment, snapshot: &Snapshot) {
        self.client.resume(enrolment);
        // The cluster may have been restored from older files since.
        self.view = View { version: Version::default(), ..snapshot.view.clone() };
        self.credentials = Some(snapshot.credentials.clone());
        self.has_changed = true;
    }

    async fn run(mut self, mut instances: watch::Receiver<Option<Instance>>) {
        let mut backoff = Backoff::default();
        self.publish().await;
        loop {
            let instance = instances.borrow_and_update().clone();
            if instance.is_none() && self.has_successor.swap(false, Ordering::AcqRel) {
                self.client.set_instance(None);
                self.file = None;
            }
            let outcome = tokio::select! {
                outcome = self.poll(instance) => outcome,
                Ok(()) = instances.changed() => continue,
            };
            let outcome = match outcome {
                Ok(()) => self.renew_certificate().await,
                failed => failed,
            };
            self.publish().await;
            match outcome {
                Ok(()) => backoff.reset(),
                Err(LightError::Rejected(reason)) => {
                    return (self.report)(AgentEvent::Rejected(reason));
                }
                Err(error) => backoff.wait_after(&error).await,
            }
        }
    }

    async fn poll(&mut self, instance: Option<Instance>) -> Result<(), LightError> {
        let is_ready = instance.as_ref().is_some_and(|instance| instance.ready);
        let View { version, checksum, .. } = self.view;
        let traffic = self.traffic.rates(Instant::now(), self.status.traffic());
        let mut tapped =
            self.taps.drain(..).map(|tap| (tap.id, self.status.poll_tap(&tap))).collect();
        taps::fit_into_poll(&mut tapped);
        let poll = Poll {
            instance,
            wanted: self.wanted.clone(),
            version,
            checksum,
            traffic,
            tapped,
            clock_ms: Some(raft::now_ms()),
            has_outdated_interception: self.status.has_outdated_interception(),
        };
        let mut update: Update =
            self.client.call_json(calls::POLL, &poll, POLL_TIME + CALL_TIMEOUT).await?;
        self.taps = std::mem::take(&mut update.taps);
        if let Some(address) = update.registered {
            (self.report)(AgentEvent::Registered(address, is_ready));
        }
        if let Some(common) = &update.common {
            self.client.set_nodes(common.nodes.clone());
        }
        self.has_changed |= self.view.apply(update);
        Ok(())
    }

    async fn renew_certificate(&mut self) -> Result<(), LightError> {
        let now_ms = raft::now_ms();
        if self.credentials.as_ref().is_some_and(|it| !it.is_due(&self.view.common, now_ms)) {
            return Ok(());
        }
        let key = NodeKey::create().map_err(|error| LightError::Failed(error.into()))?;
        let (private, public) = key.to_pem();
        let signed = self.client.call_json(calls::CERTIFY, &public, CALL_TIMEOUT).await?;
        if self.credentials.replace(Arc::new(Credentials::new(private, signed, now_ms))).is_some() {
            tracing::info!("the certificate is renewed");
        }
        self.has_changed = true;
        Ok(())
    }

    async fn publish(&mut self) {
        let Some(credentials) = self.credentials.clone().filter(|_| self.has_changed) else {
            return;
        };
        self.has_changed = false;
        let snapshot = Arc::new(Snapshot { view: self.view.clone(), credentials });
        (self.report)(AgentEvent::Changed(snapshot.clone()));
        self.snapshots.send_replace(Some(snapshot.clone()));
        let Some(file) = self.file.clone() else { return };
        let saved =
            Saved { token: self.token.clone(), enrolment: self.client.enrolment(), snapshot };
        let write = move || {
            if let Err(error) =
                stored_file::prepare(&file, FILE, &saved).and_then(PreparedFile::commit)
            {
                tracing::warn!("cannot save the view in {}: {error}", file.display());
            }
        };
        let _ = tokio::task::spawn_blocking(write).await;
    }
}
