//! The server side of connections between nodes.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;

use super::certificate::node_of;
use super::link::read_preface;
use super::tls::Endpoint;
use super::{Body, light, receive, receive_head, send};
use crate::NodeId;

const LOG_TARGET: &str = "controlplane::peer::serve";

/// Timeout of the handshake, and of a request from a client without a certificate.
const UNAUTHENTICATED_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum request size from a client without a certificate.
const MAX_UNAUTHENTICATED_BYTES: u64 = 4 << 10;
/// Maximum concurrent connections. Each other node opens a few.
const MAX_CONNECTIONS: usize = 1_024;
/// Delay after a failed `accept`.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The origin of an RPC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Caller {
    /// The caller's node ID; `None` without a node certificate of this cluster.
    pub node: Option<NodeId>,
    /// The caller's IP address.
    pub from: IpAddr,
    /// The local IP address that the caller connected to.
    pub reached: IpAddr,
}

/// The error response to an RPC.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallRejection {
    /// The caller was removed from the cluster. Holds the message.
    Removed(String),
    /// Any other error, with its message.
    Other(String),
}

impl<T: Into<String>> From<T> for CallRejection {
    fn from(reason: T) -> Self {
        Self::Other(reason.into())
    }
}

/// Handles the RPCs between nodes that are addressed to one service ID.
pub trait Service: Send + Sync + 'static {
    /// Handles one call and returns the response body.
    fn respond(
        &self,
        caller: Caller,
        call: u8,
        body: Vec<u8>,
    ) -> BoxFuture<'_, Result<Vec<u8>, CallRejection>>;

    /// Handles a member's call from the moment that its body begins, which need not fit into memory.
    /// The outer error closes the connection.
    fn receive<'a>(
        &'a self,
        caller: Caller,
        call: u8,
        body: Body<'a>,
    ) -> BoxFuture<'a, io::Result<Result<Vec<u8>, CallRejection>>> {
        Box::pin(async move { Ok(self.respond(caller, call, body.read().await?).await) })
    }
}

/// The RPC services of a node, by service number.
pub type Services = HashMap<u8, Arc<dyn Service>>;

/// Accepts connections for as long as the runtime lives.
pub async fn serve(listener: TcpListener, endpoint: Arc<Endpoint>, services: Arc<Services>) {
    let room = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    loop {
        let Ok(place) = room.clone().acquire_owned().await else { return };
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::warn!(target: LOG_TARGET, %error, "cannot accept a connection on the peer port");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        let (own, services) = (endpoint.clone(), services.clone());
        tokio::spawn(endpoint.until_closed(async move {
            if let Err(error) = converse(stream, &own, &services).await {
                tracing::debug!(target: LOG_TARGET, %error, "a connection of another node has ended");
            }
            drop(place);
        }));
    }
}

async fn converse(
    mut stream: TcpStream,
    endpoint: &Endpoint,
    services: &Services,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    if let Some(preface) =
        tokio::time::timeout(UNAUTHENTICATED_TIMEOUT, read_preface(&mut stream)).await??
    {
        if let Some(handler) = endpoint.light_handler.get().filter(|_| preface == light::PREFACE) {
            (handler.0)(stream.into_std()?);
            return Ok(());
        }
        if let Some(responder) =
            endpoint.probe_responder.get().filter(|_| preface == super::probe::PREFACE)
        {
            return responder.respond(stream).await;
        }
        let handler = endpoint.link_handler.get().ok_or(io::ErrorKind::Unsupported)?;
        handler.accept_link(preface, stream.into_std()?);
        return Ok(());
    }
    enable_keepalive(&stream)?;
    let (from, reached) = (stream.peer_addr()?.ip(), stream.local_addr()?.ip());
    let acceptor = TlsAcceptor::from(endpoint.sides()?.server.clone());
    let mut stream =
        tokio::time::timeout(UNAUTHENTICATED_TIMEOUT, acceptor.accept(stream)).await??;
    let certificates = stream.get_ref().1.peer_certificates();
    let node = certificates.and_then(|all| all.first()).and_then(node_of);
    let caller = Caller { node, from, reached };
    let find = |service: u8| {
        let unknown = || format!("there is no service {service} in this version");
        services.get(&service).ok_or_else(|| CallRejection::Other(unknown()))
    };
    loop {
        let response = if node.is_some() {
            let ([service, call], body) = receive_head(&mut stream, u64::MAX).await?;
            match find(service) {
                Ok(service) => service.receive(caller, call, body).await?,
                Err(unknown) => body.discard().await.map(|()| Err(unknown))?,
            }
        } else {
            let request = receive::<2>(&mut stream, MAX_UNAUTHENTICATED_BYTES);
            let request = tokio::time::timeout(UNAUTHENTICATED_TIMEOUT, request).await??;

            let [service, call] = request.head;
            match find(service) {
                Ok(service) => service.respond(caller, call, request.body).await,
                Err(unknown) => Err(unknown),
            }
        };
        match response {
            Ok(body) => send(&mut stream, [0], &body).await?,
            Err(CallRejection::Other(reason)) => send(&mut stream, [1], reason.as_bytes()).await?,
            Err(CallRejection::Removed(reason)) => {
                send(&mut stream, [2], reason.as_bytes()).await?
            }
        }
    }
}

/// Turns on TCP keepalive, so that the connection of a vanished client ends after about two minutes.
///
/// # Errors
/// When a socket option cannot be set.
pub fn enable_keepalive(stream: &TcpStream) -> io::Result<()> {
    use rustix::net::sockopt;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, Duration::from_secs(60))?;
    Ok(sockopt::set_tcp_keepintvl(stream, Duration::from_secs(7))?)
}
