//! The Sentinel port (<https://valkey.io/topics/sentinel-clients/>).
//!
//! It only reports the replication thread's view, and takes no part in failovers. It has its own
//! thread, so it responds while the shards load keys, run a script or have no primary.

mod commands;
mod events;
mod instances;
pub(crate) mod options;

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use dataplane::publish::Publisher;
use dataplane::replication::{ReplicaSetView, Replication};
use dataplane::resp::{Parser, ParserLimits, Step};
use dataplane::shard::ShardHandle;
use driver::Waker;
use driver::tls::TlsConfigs;
use shards::command::Args;
use shards::settings::Settings;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Mutex, Semaphore, broadcast, watch};
use tokio_rustls::TlsAcceptor;

use crate::node::startup::shard_threads::ShardThreads;
use commands::Client;
use events::SentinelEvent;
use options::ReplicaOptions;

/// How often the Sentinel checks the replica set for changes to publish as events.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_CLIENTS: usize = 4_096;
/// Number of events that a subscriber may fall behind before it is disconnected.
const MAX_WAITING_EVENTS: usize = 256;
/// How long a client may take to authenticate, and to accept a reply.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a shard that did not respond is not asked to check a password.
const LOGIN_BACKOFF: Duration = Duration::from_secs(2);
const READ_BYTES: usize = 1 << 10;
const REQUEST_LIMITS: ParserLimits =
    ParserLimits { args: 128, bulk: 16 << 10, large: u32::MAX, unauthenticated: false };

/// The state that all clients of the Sentinel share.
struct Sentinel {
    /// The name of the cache (`--sentinel-name`).
    name: String,
    port: u16,
    replication: Arc<Replication>,
    settings: Publisher<Settings>,
    /// The node's certificates, if the port has TLS.
    certificates: Option<Publisher<TlsConfigs>>,
    logins: LoginChecker,
    /// The state of the replica set as of the last published Sentinel events.
    replica_set: watch::Sender<Option<Arc<ReplicaSetView>>>,
    events: broadcast::Sender<SentinelEvent>,
}

/// Checks the passwords of ACL users on the first shard.
struct LoginChecker {
    shard: Arc<ShardHandle>,
    waker: Waker,
    next_attempt: Mutex<Instant>,
}

impl LoginChecker {
    /// Whether a login is valid; `None` if the shard cannot tell. Logins are checked one at a time,
    /// on another thread. A stalled shard is asked only rarely, so that they do not pile up.
    async fn check(&self, user: &[u8], password: &[u8]) -> Option<bool> {
        let mut next_attempt = self.next_attempt.lock().await;
        if Instant::now() < *next_attempt {
            return None;
        }
        let (shard, waker) = (self.shard.clone(), self.waker.clone());
        let (user, password) = (user.to_vec(), password.to_vec());
        let check = move || shard.check_login(&user, &password, &waker);
        let is_valid = tokio::task::spawn_blocking(check).await.ok().flatten();
        if is_valid.is_none() {
            *next_attempt = Instant::now() + LOGIN_BACKOFF;
        }
        is_valid
    }
}

/// Serves Sentinel clients on a new thread, until replication is closed.
pub(crate) fn start(
    listener: std::net::TcpListener,
    options: &ReplicaOptions,
    replication: &Arc<Replication>,
    shards: &ShardThreads,
    certificates: Publisher<TlsConfigs>,
) -> io::Result<()> {
    let runtime = net::runtime::build_runtime()?;
    listener.set_nonblocking(true)?;
    let sentinel = Arc::new(Sentinel {
        name: options.sentinel_name.clone(),
        port: listener.local_addr()?.port(),
        replica_set: watch::Sender::new(replication.replica_set()),
        events: broadcast::Sender::new(MAX_WAITING_EVENTS),
        replication: replication.clone(),
        settings: shards.settings.clone(),
        certificates: options.sentinel_tls.map(|_| certificates),
        logins: LoginChecker {
            shard: shards.handles[0].clone(),
            waker: shards.wakers[0].clone(),
            next_attempt: Mutex::new(Instant::now()),
        },
    });
    let listener = runtime.block_on(async { TcpListener::from_std(listener) })?;
    let run = move || {
        let tasks = tokio::task::LocalSet::new();
        tasks.spawn_local(accept(listener, sentinel.clone()));
        tasks.block_on(&runtime, publish_events(&sentinel));
    };
    std::thread::Builder::new().name("sentinel".into()).spawn(run).map(drop)
}

async fn publish_events(sentinel: &Sentinel) {
    let mut is_closed = false;
    while !is_closed {
        is_closed = sentinel.replication.is_closed();
        let new = sentinel.replication.replica_set();
        let old = sentinel.replica_set.send_replace(new.clone());
        for event in events::between(&sentinel.name, old.as_deref(), new.as_deref()) {
            let _ = sentinel.events.send(event); // fails without subscribers
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn accept(listener: TcpListener, sentinel: Arc<Sentinel>) {
    let places = Arc::new(Semaphore::new(MAX_CLIENTS));
    for id in 1..=i64::MAX {
        let Ok((mut socket, _)) = listener.accept().await else {
            tokio::time::sleep(10 * POLL_INTERVAL).await; // for example, out of descriptors
            continue;
        };
        let (place, sentinel) = (places.clone().try_acquire_owned(), sentinel.clone());
        tokio::task::spawn_local(async move {
            match place {
                Ok(_place) => open(socket, &sentinel, id).await,
                Err(_) => socket.write_all(b"-ERR max number of clients reached\r\n").await,
            }
        });
    }
}

async fn open(socket: TcpStream, sentinel: &Sentinel, id: i64) -> io::Result<()> {
    socket.set_nodelay(true)?;
    rustix::net::sockopt::set_socket_keepalive(&socket, true)?;
    rustix::net::sockopt::set_tcp_keepidle(&socket, 6 * CLIENT_TIMEOUT)?;
    let Some(certificates) = &sentinel.certificates else {
        return serve(socket, sentinel, id).await;
    };
    // A lasting subscription would keep replaced certificates alive.
    let config = certificates.subscribe().get().resp.as_ref().map(|it| it.any().clone());
    let handshake = TlsAcceptor::from(config.ok_or(io::ErrorKind::NotConnected)?).accept(socket);
    serve(tokio::time::timeout(CLIENT_TIMEOUT, handshake).await??, sentinel, id).await
}

async fn serve(
    mut socket: impl AsyncRead + AsyncWrite + Unpin,
    sentinel: &Sentinel,
    id: i64,
) -> io::Result<()> {
    let (mut client, mut events) = (Client::new(id, sentinel), sentinel.events.subscribe());
    let (mut requests, mut buffer) = (RequestBuffer::default(), [0; READ_BYTES]);
    let login_deadline = tokio::time::Instant::now() + CLIENT_TIMEOUT;
    while !client.is_closing {
        tokio::select! {
            len = socket.read(&mut buffer) => match len? {
                0 => break,
                len => requests.receive(&buffer[..len], &mut client, sentinel).await,
            },
            event = events.recv() => client.deliver(&event.map_err(io::Error::other)?),
            () = tokio::time::sleep_until(login_deadline), if !client.is_authenticated => break,
        }
        let output = std::mem::take(&mut client.reply.bytes);
        tokio::time::timeout(CLIENT_TIMEOUT, socket.write_all(&output)).await??;
        tokio::time::timeout(CLIENT_TIMEOUT, socket.flush()).await??;
    }
    tokio::time::timeout(CLIENT_TIMEOUT, socket.shutdown()).await?
}

/// The input buffer and RESP parser state of one Sentinel client.
#[derive(Default)]
struct RequestBuffer {
    parser: Parser,
    input: Vec<u8>,
    spans: Vec<shards::command::Span>,
}

impl RequestBuffer {
    /// Adds received bytes, and executes the complete requests.
    async fn receive(&mut self, bytes: &[u8], client: &mut Client, sentinel: &Sentinel) {
        self.input.extend_from_slice(bytes);
        while !client.is_closing && !self.parser.is_at_end(&self.input) {
            let limits = if client.is_authenticated {
                REQUEST_LIMITS
            } else {
                ParserLimits::UNAUTHENTICATED
            };
            let end = match self.parser.advance(&self.input, limits, &mut self.spans) {
                Ok(Step::Request { end }) => {
                    client.execute(sentinel, &Args::new(&self.input, &self.spans, &[])).await;
                    end
                }
                Ok(Step::Unquoted { end, bytes, spans }) => {
                    client.execute(sentinel, &Args::new(&bytes, &spans, &[])).await;
                    end
                }
                Ok(Step::More | Step::Large { .. }) => return,
                Err(error) => {
                    client.is_closing = true;
                    return client.reply.error(format!("ERR {error}").as_bytes());
                }
            };
            self.spans.clear();
            self.parser.rebase(end, &mut []);
            self.input.drain(..end);
        }
    }
}
