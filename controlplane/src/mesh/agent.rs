//! A sidecar's link to the control plane: it keeps the sidecar's mesh configuration, certificate
//! and registration current.

use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use atomic_file::stored_file::{self, PreparedFile};
use base::tap::TapPoll;
use net::light::{Backoff, Enrolment, LightClient, LightError, LightJoin, RoleToken, calls};
use net::runtime::start_runtime;
use raft::peer::NodeKey;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::sync::watch;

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

/// The handle to the thread that connects a sidecar to the control plane.
#[derive(Debug)]
pub struct Agent {
    runtime: Handle,
    client: LightClient,
    instance: watch::Sender<Option<Instance>>,
    snapshots: watch::Receiver<Option<Arc<Snapshot>>>,
    /// Whether the first mesh configuration and certificate were restored from the data directory.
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
        status: Arc<dyn SidecarStatus>,
        report: Box<dyn Fn(AgentEvent) + Send + Sync>,
    ) -> io::Result<Self> {
        if let Some(directory) = data_dir {
            std::fs::DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(
                |error| io::Error::other(format!("--data-dir {}: {error}", directory.display())),
            )?;
        }
        let (client, (snapshots, latest)) = (LightClient::new(join), watch::channel(None));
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
        };
        let is_restored = poller.restore();
        let (runtime, (instance, instances)) = (start_runtime("agent")?, watch::channel(None));
        runtime.spawn(poller.run(instances));
        Ok(Self { runtime, client, instance, snapshots: latest, is_restored })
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
        &self,
        listener: TcpListener,
        status: Arc<dyn SidecarStatus>,
        prober: super::Prober,
    ) -> io::Result<()> {
        listener.set_nonblocking(true)?;
        let _context = self.runtime.enter();
        self.runtime.spawn(admin::serve(
            tokio::net::TcpListener::from_std(listener)?,
            status,
            prober,
        ));
        Ok(())
    }

    /// Answers DNS queries for Services, with short names in `namespace`.
    ///
    /// # Errors
    /// If the socket cannot be registered.
    pub fn serve_dns(&self, socket: UdpSocket, namespace: &str) -> io::Result<()> {
        socket.set_nonblocking(true)?;
        let _context = self.runtime.enter();
        let socket = tokio::net::UdpSocket::from_std(socket)?;
        self.runtime.spawn(dns::serve(socket, namespace.into(), self.snapshots.clone()));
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
        self.client.resume(saved.enrolment);
        // The cluster may have been restored from older files since.
        self.view = View { version: Version::default(), ..saved.snapshot.view.clone() };
        self.credentials = Some(saved.snapshot.credentials.clone());
        self.has_changed = true;
        true
    }

    async fn run(mut self, mut instances: watch::Receiver<Option<Instance>>) {
        let mut backoff = Backoff::default();
        self.publish().await;
        loop {
            let instance = instances.borrow_and_update().clone();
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
