//! One connection of a sidecar: the review of its token, its polls and its certificates.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use controlplane::cluster::CertificateRequest;
use controlplane::mesh::{Common, Poll, Requested, Signed, Update};
use documents::light_member::MemberName;
use documents::resources::model::Id;
use net::light::calls::{self, Hello};
use net::light::{Enrolment, LightError};
use raft::peer::{LightStream, enable_keepalive};
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use super::catalog::{Catalog, ChecksummedParts, Part, PodEntry};
use super::{MeshServer, TOKEN_AUDIENCE};
use crate::objects::{items, text};

const MAX_CONNECTIONS: usize = 16_384;
const MAX_REQUEST_BYTES: u32 = 32 << 10;
/// Timeout for a sidecar to complete the TLS handshake and its first RPC.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for receiving a sidecar's next RPC, and for sending a response to it.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// Age at which a connection is closed, so that the sidecar must show a valid token again.
const MAX_SESSION_AGE: Duration = Duration::from_secs(3_600);
/// Limits concurrent TokenReviews, which unauthenticated clients can trigger.
static REVIEWS: Semaphore = Semaphore::const_new(32);
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// The claim of a TokenReview that names the pod to which the token is bound.
const POD_NAME: &str = "authentication.kubernetes.io/pod-name";

/// Serves sidecars for as long as the runtime lives.
pub(super) async fn accept(server: Arc<MeshServer>, listener: TcpListener) {
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    while let Ok(permit) = permits.clone().acquire_owned().await {
        let Ok((socket, address)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_BACKOFF).await;
            continue;
        };
        let server = server.clone();
        tokio::spawn(async move {
            if let Err(error) = serve(&server, socket).await {
                tracing::debug!(%error, %address, "a connection of a sidecar has ended");
            }
            drop(permit);
        });
    }
}

async fn serve(server: &MeshServer, socket: TcpStream) -> io::Result<()> {
    let (certificates, _) = server.state().ok_or(io::ErrorKind::NotConnected)?;
    enable_keepalive(&socket)?;
    let greet = async {
        let mut stream = certificates.for_sidecars.accept_with_preface(socket).await?;
        let hello = stream.receive(MAX_REQUEST_BYTES).await?;
        io::Result::Ok((stream, hello))
    };
    let (mut stream, (call, body)) = timeout(HELLO_TIMEOUT, Box::pin(greet)).await??;
    let hello = serde_json::from_slice::<Hello>(&body).ok().filter(|_| call == calls::HELLO);
    let hello = hello.ok_or(io::ErrorKind::InvalidData)?;
    let mut session = match Session::admit(server, &hello).await {
        Ok(session) => session,
        Err(error) => return respond(&mut stream, Err(error)).await,
    };
    let enrolment = Enrolment { token: hello.token, nodes: Vec::new() };
    respond(&mut stream, Ok(serde_json::to_vec(&enrolment)?)).await?;
    let start = Instant::now();
    while start.elapsed() < MAX_SESSION_AGE {
        let (call, body) = timeout(IDLE_TIMEOUT, stream.receive(MAX_REQUEST_BYTES)).await??;
        let response = session.dispatch(call, &body).await;
        respond(&mut stream, response).await?;
    }
    Ok(())
}

async fn respond(
    stream: &mut LightStream,
    response: Result<Vec<u8>, LightError>,
) -> io::Result<()> {
    let (outcome, body) = match response {
        Ok(body) => (calls::OK, body),
        Err(LightError::Failed(reason)) => (calls::FAILED, reason.into()),
        // A rejected sidecar would exit, although its token may only be late after an outage.
        Err(LightError::Rejected(reason) | LightError::Unavailable(reason)) => {
            (calls::UNAVAILABLE, reason.into())
        }
    };
    timeout(IDLE_TIMEOUT, stream.send(outcome, &body)).await?
}

/// The checksums of the mesh configuration that was last sent on one sidecar connection.
#[derive(Default)]
pub(super) struct Sent {
    total: u64,
    services: BTreeMap<MemberName, u64>,
    peers: BTreeMap<String, u64>,
}

impl Sent {
    /// Computes the mesh configuration update for a client whose current configuration has the
    /// checksum `known`. `pod` is `None` if the client is a gateway, which watches Services itself.
    pub(super) fn update(
        &mut self,
        known: u64,
        (common, catalog): (Part<Common>, &Catalog),
        pod: Option<&PodEntry>,
    ) -> Update {
        let (no_services, no_peers) = (ChecksummedParts::default(), ChecksummedParts::default());
        let services = match pod {
            Some(pod) if pod.has_tunnels => &catalog.services,
            Some(_) => &catalog.older_services,
            None => &no_services,
        };
        let peers = if pod.is_none_or(|it| it.has_tunnels) { &catalog.peers } else { &no_peers };
        let own = pod.into_iter().flat_map(|it| [it.ports.checksum, it.policies.checksum]);
        let shared = [services.checksum, peers.checksum, common.checksum];
        let checksum = own.chain(shared).fold(0, u64::wrapping_add);
        let mut update = Update { checksum, ..Update::default() };
        if checksum != known {
            update.is_complete = known != self.total || known == 0;
            update.common = Some(common.content);
            update.pod = pod.map(|it| it.ports.content.clone());
            update.policies = pod.map(|it| it.policies.content.clone());
            update.services = changes(services, &self.services, update.is_complete);
            update.peers = changes(peers, &self.peers, update.is_complete);
        }
        if self.total != checksum {
            *self =
                Self { total: checksum, services: checksums(services), peers: checksums(peers) };
        }
        update
    }
}

fn checksums<K: Ord + Clone, T>(parts: &ChecksummedParts<K, T>) -> BTreeMap<K, u64> {
    parts.all.iter().map(|(key, part)| (key.clone(), part.checksum)).collect()
}

/// The entries of the mesh configuration whose checksums differ from those in `sent`, with `None`
/// for removed entries.
fn changes<K: Ord + Clone, T>(
    parts: &ChecksummedParts<K, T>,
    sent: &BTreeMap<K, u64>,
    is_complete: bool,
) -> BTreeMap<K, Option<Arc<T>>> {
    let changed =
        parts.all.iter().filter(|(key, part)| is_complete || sent.get(key) != Some(&part.checksum));
    let removed = sent.keys().filter(|key| !parts.all.contains_key(key));
    let changed = changed.map(|(key, part)| (key.clone(), Some(part.content.clone())));
    changed.chain(removed.map(|key| (key.clone(), None))).collect()
}

/// The connection of a sidecar or gateway whose service account token the API server has verified.
struct Session<'a> {
    server: &'a MeshServer,
    /// The namespace and name of the client's service account.
    identity: MemberName,
    pod: Id,
    sent: Sent,
}

impl<'a> Session<'a> {
    async fn admit(server: &'a MeshServer, hello: &Hello) -> Result<Self, LightError> {
        let rejected =
            |reason: &str| LightError::Rejected(format!("the token is not accepted: {reason}"));
        let token = hello
            .service_account_token
            .as_ref()
            .ok_or_else(|| rejected("it is of no service account"))?;
        let _permit = timeout(HELLO_TIMEOUT, REVIEWS.acquire())
            .await
            .map_err(|_| LightError::Unavailable("too many tokens wait for a review".into()))?;
        let review = json!({"spec": {"token": token, "audiences": [TOKEN_AUDIENCE]}});
        let review =
            server.client.create("/apis/authentication.k8s.io/v1/tokenreviews", &review).await;
        let review = review.map_err(|error| {
            server.client.report("review a token", &error);
            LightError::Unavailable(format!("the API server cannot review the token: {error}"))
        })?;
        let status = &review["status"];
        if status["authenticated"] != true
            || items(&status["audiences"]).all(|it| it != TOKEN_AUDIENCE)
        {
            return Err(rejected(status["error"].as_str().unwrap_or("it is invalid")));
        }
        let account = text(&status["user"]["username"]).strip_prefix("system:serviceaccount:");
        let identity = account
            .and_then(|it| it.split_once(':'))
            .and_then(|it| MemberName::new(it.0, it.1).ok());
        let identity = identity.ok_or_else(|| rejected("it is of no service account"))?;
        let pod = status["user"]["extra"][POD_NAME][0]
            .as_str()
            .ok_or_else(|| rejected("it is bound to no pod"))?;
        let pod = Id { namespace: identity.namespace().into(), name: pod.into() };
        Ok(Self { server, identity, pod, sent: Sent::default() })
    }

    async fn dispatch(&mut self, call: u8, body: &[u8]) -> Result<Vec<u8>, LightError> {
        Ok(match call {
            calls::POLL => serde_json::to_vec(&self.poll(&serde_json::from_slice(body)?).await?)?,
            calls::CERTIFY => serde_json::to_vec(&self.certify(serde_json::from_slice(body)?)?)?,
            _ => return Err(LightError::Failed(format!("Kubernetes has no call {call}"))),
        })
    }

    /// The mesh configuration specific to the session's pod. A connection that outlives its pod
    /// gets neither configuration nor certificates.
    fn own_pod<'c>(&self, catalog: &'c Catalog) -> Result<&'c PodEntry, LightError> {
        let entry =
            catalog.pods.get(&self.pod).filter(|it| it.service_account == self.identity.name());
        entry.ok_or_else(|| {
            LightError::Unavailable(format!("{} is no pod with a sidecar", self.pod))
        })
    }

    /// Whether the client may act as a gateway, which is a mesh client without a sidecar. Only pods
    /// in the control plane's own namespace may.
    fn may_be_gateway(&self) -> bool {
        self.pod.namespace == self.server.service.namespace
    }

    fn certify(&self, public_key: String) -> Result<Signed, LightError> {
        let (certificates, catalog) = self.server.state().ok_or_else(not_ready)?;
        if !self.may_be_gateway() {
            self.own_pod(&catalog)?;
        }
        let name = self.identity.spiffe_id(&self.server.trust_domain);
        let request = CertificateRequest { name, dns_names: Vec::new(), public_key };
        let signers = &certificates.keys.signers;
        let issued =
            request.sign(&signers.current, &signers.certificates()).map_err(LightError::Failed)?;
        Ok(Signed {
            certificate: issued.certificate,
            authorities: issued.authorities,
            until_ms: issued.until_ms,
        })
    }

    /// Handles a long poll: returns once the client's mesh configuration has changed, or after the
    /// poll's timeout.
    async fn poll(&mut self, poll: &Poll) -> Result<Update, LightError> {
        self.record_traffic(poll)?;
        let (start, server) = (Instant::now(), self.server);
        server.taps.deliver(|| format!("sidecar {}", self.pod), poll.tapped.clone());
        let mut catalogs = server.catalog.subscribe();
        loop {
            let update = self.update(poll)?;
            let is_due = update.checksum != poll.checksum
                || tokio::select! {
                    biased;
                    _ = catalogs.changed() => false,
                    () = server.taps.poll_timeout(start) => true,
                };
            if is_due {
                return Ok(Update { taps: server.taps.for_sidecars(), ..update });
            }
        }
    }

    /// The mesh configuration specific to the polling pod; `None` for a gateway.
    fn polling_pod<'c>(
        &self,
        poll: &Poll,
        catalog: &'c Catalog,
    ) -> Result<Option<&'c PodEntry>, LightError> {
        let is_gateway = self.may_be_gateway() && poll.wanted != Requested::All;
        (!is_gateway).then(|| self.own_pod(catalog)).transpose()
    }

    /// Stores the request rates that a sidecar reports in its poll, for the service graph. The
    /// graph names the pod after one of its Services, preferably one with a cluster IP, or else
    /// after its service account.
    fn record_traffic(&self, poll: &Poll) -> Result<(), LightError> {
        let (_, catalog) = self.server.state().ok_or_else(not_ready)?;
        let caller = self.polling_pod(poll, &catalog)?.map_or_else(MemberName::gateway, |pod| {
            let is_headless = |name: &MemberName| {
                catalog.services.all.get(name).is_none_or(|it| it.content.virtual_ip.is_none())
            };
            let services = pod.ports.content.ports.values().flat_map(|port| &port.services);
            let service = services.map(|(name, _)| name).min_by_key(|name| is_headless(name));
            service.unwrap_or(&self.identity).clone()
        });
        let instance = (caller, rapidhash::v3::rapidhash_v3(self.pod.name.as_bytes()));
        self.server.traffic_reports().record(instance, poll.traffic.clone(), Instant::now().into());
        Ok(())
    }

    fn update(&mut self, poll: &Poll) -> Result<Update, LightError> {
        let (certificates, catalog) = self.server.state().ok_or_else(not_ready)?;
        let pod = self.polling_pod(poll, &catalog)?;
        let common = Part::new(Common {
            trust_domain: self.server.trust_domain.clone(),
            authorities: certificates.bundle.clone(),
            ..Common::default()
        });
        Ok(self.sent.update(poll.checksum, (common, &catalog), pod))
    }
}

fn not_ready() -> LightError {
    LightError::Unavailable("the control plane is starting".into())
}
