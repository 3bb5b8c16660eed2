//! One connection of a worker or sidecar: its token, and the calls that its role may make.

use std::io;
use std::net::IpAddr;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use documents::light_member::{Claims, Role, WorkerScope};
use jobs::{WorkerId, WorkerToken};
use net::light::calls::{self, Hello};
use net::light::{Enrolment, LightError, RoleToken, TokenError};
use raft::now_ms;
use raft::peer::{LightStream, enable_keepalive, fingerprint};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::catalog::Sent;
use super::server::LightServer;
use super::state::Registration;

/// Timeout of the handshake and the first call together.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of waiting for a call, and of sending a response.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
const MAX_HELLO_BYTES: u32 = 16 << 10;
const MAX_REQUEST_BYTES: u32 = 256 << 10;
const MAX_WORKER_REQUEST_BYTES: u32 = 16 << 20;

/// The connection of a worker or sidecar whose token has been verified.
pub(super) struct Session<'a> {
    pub(super) server: &'a LightServer,
    pub(super) claims: Claims,
    /// The random ID of the connected worker or sidecar process.
    pub(super) instance: u64,
    pub(super) from: IpAddr,
    pub(super) sent: Sent,
    /// The connected process's worker ID, assigned at its first job-related call.
    worker: OnceLock<WorkerId>,
    /// How often the token key had been replaced when this connection got its enrolment.
    key_replacements: u64,
}

impl Session<'_> {
    /// Dispatches a call from a worker or sidecar. A call that the token's role does not permit is
    /// rejected.
    async fn dispatch(&mut self, call: u8, body: &[u8]) -> Result<Vec<u8>, LightError> {
        self.check_token()?;
        match (&self.claims.role, call) {
            (Role::Service, calls::POLL) => encode(&self.poll(decode(body)?).await?),
            (Role::Service, calls::CERTIFY) => encode(&self.certify(decode(body)?).await?),
            (Role::Service, calls::LIMITS) => encode(&self.decide_limits(decode(body)?).await?),
            (Role::Service, calls::DEREGISTER) => encode(&self.deregister().await),
            (Role::Cluster, calls::EXPORTS) => encode(&self.exports()?),
            (Role::Cluster, calls::SHARE_LIMITS) => self.share_limits(body).await,
            (Role::Cluster, calls::PAIRING) => encode(&self.pairing(body)?),
            (Role::Cluster, calls::PULL_KEYS) => self.pull_keys(body).await,
            (Role::Cluster, calls::VERIFY_KEYS) => self.verify_keys(body).await,
            (Role::Worker(scope), calls::WORKER_HEARTBEAT | calls::WORKER_POLL) => {
                self.worker_call(scope, call, body).await
            }
            (role, _) => Err(LightError::Failed(format!("a {role} may not make call {call}"))),
        }
    }

    fn check_token(&self) -> Result<(), LightError> {
        let mesh = self.server.member.replicated.borrow().mesh.clone();
        mesh.check_revocation(&self.claims)?;

        // The client reconnects after this error, and so gets a token with the new key.
        if mesh.key_history.replacements != self.key_replacements {
            return Err(LightError::Unavailable("the token key is being replaced".into()));
        }
        Ok(())
    }

    async fn worker_call(
        &self,
        scope: &WorkerScope,
        call: u8,
        body: &[u8],
    ) -> Result<Vec<u8>, LightError> {
        let (member, workers) = (&self.server.member, &self.server.workers);
        let secret = member.replicated.borrow().mesh.worker_secret().map(<[u8]>::to_vec);
        let anchor_key = &secret.ok_or(TokenError::Invalid)?;
        let token =
            WorkerToken { anchor_key, name: &self.claims.name, scope, worker: &self.worker };
        if call == calls::WORKER_HEARTBEAT {
            let common = self.server.catalog.borrow().common().clone();
            return workers.heartbeat(token, body, &common.nodes).await;
        }
        let orders = workers.poll(token, body).await;
        // Orders carry Secrets, and the token may have been revoked during the poll.
        member.replicated.borrow().mesh.check_revocation(&self.claims)?;
        orders
    }
}

/// Removes the instance of a sidecar whose token is revoked. If its lease expired instead, callers
/// could still use it as a last resort.
fn remove_instance(server: &LightServer, claims: &Claims, instance: u64) {
    let mesh = server.member.replicated.borrow().mesh.clone();
    let is_known = mesh.services.get(&claims.name).is_some_and(|service| {
        service.instances.contains_key(&instance) || service.expired.contains_key(&instance)
    });

    if claims.role == Role::Service && is_known {
        server.registrar.register(Registration::new(claims.name.clone(), instance, None));
    }
}

/// Serves a connection until it ends.
pub(super) async fn serve(server: &LightServer, socket: std::net::TcpStream) -> io::Result<()> {
    let socket = TcpStream::from_std(socket)?;
    enable_keepalive(&socket)?;
    let from = socket.peer_addr()?.ip().to_canonical();
    let greet = async {
        let mut stream = server.acceptor()?.accept(socket).await?;
        let hello = stream.receive(MAX_HELLO_BYTES).await?;
        io::Result::Ok((stream, hello))
    };
    // Boxed, so that the state of the handshake does not stay in the task of every connection.
    let (mut stream, (call, body)) = timeout(HELLO_TIMEOUT, Box::pin(greet)).await??;
    let (mut session, enrolment) = match admit(server, from, call, &body) {
        Ok(admitted) => admitted,
        Err(error) => return respond(&mut stream, Err(error)).await,
    };
    respond(&mut stream, encode(&enrolment)).await?;
    let max_bytes = match session.claims.role {
        Role::Worker(_) => MAX_WORKER_REQUEST_BYTES,
        Role::Cluster if !session.claims.rights.is_empty() => {
            super::shared_limits::MAX_REQUEST_BYTES
        }
        Role::Service | Role::Cluster => MAX_REQUEST_BYTES,
    };
    loop {
        let (call, body) = timeout(IDLE_TIMEOUT, stream.receive(max_bytes)).await??;
        server.member.leases.record_contact(Instant::now());
        server.member.expiring_tokens.record_call(
            &session.claims,
            now_ms() / 1_000,
            Instant::now(),
        );
        let response = session.dispatch(call, &body).await;
        if matches!(response, Err(LightError::Rejected(_))) {
            remove_instance(server, &session.claims, session.instance);
        }
        respond(&mut stream, response).await?;
    }
}

fn admit<'a>(
    server: &'a LightServer,
    from: IpAddr,
    call: u8,
    body: &[u8],
) -> Result<(Session<'a>, Enrolment), LightError> {
    let hello = decode::<Hello>(body).ok().filter(|_| call == calls::HELLO);
    let Hello { token, instance, .. } = hello.ok_or(TokenError::Invalid)?;
    let mesh = server.member.replicated.borrow().mesh.clone();
    let anchor = mesh.anchor.as_ref().ok_or(TokenError::Invalid)?;

    let verified = mesh.verify(&token, now_ms());
    if matches!(verified, Err(TokenError::Revoked(_))) {
        remove_instance(server, token.claims(), instance);
    }

    let mut claims = verified?.clone();
    claims.start_expires = claims.expires.take().or(claims.start_expires);
    claims.nodes.clear();

    // A linked cluster stores its new token. Other members start with the one in `--join`.
    if claims.role != Role::Cluster && token.anchor() != fingerprint(&anchor.certificate()) {
        let now = now_ms() / 1_000;
        claims.start_expires = Some(claims.start_expires.map_or(now, |expiry| expiry.min(now)));
    }
    let token = RoleToken::sign(anchor, claims.clone());

    let session = Session {
        server,
        claims,
        instance,
        from,
        sent: Sent::default(),
        worker: OnceLock::new(),
        key_replacements: mesh.key_history.replacements,
    };
    Ok((session, Enrolment { token, nodes: server.nodes() }))
}

async fn respond(
    stream: &mut LightStream,
    response: Result<Vec<u8>, LightError>,
) -> io::Result<()> {
    let (outcome, body) = match response {
        Ok(body) => (calls::OK, body),
        Err(LightError::Failed(reason)) => (calls::FAILED, reason.into()),
        Err(LightError::Rejected(reason)) => (calls::REJECTED, reason.into()),
        Err(LightError::Unavailable(reason)) => (calls::UNAVAILABLE, reason.into()),
    };
    timeout(IDLE_TIMEOUT, stream.send(outcome, &body)).await?
}

fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, LightError> {
    Ok(serde_json::from_slice(body)?)
}

fn encode(response: &impl Serialize) -> Result<Vec<u8>, LightError> {
    Ok(serde_json::to_vec(response)?)
}
