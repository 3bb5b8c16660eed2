//! How an upgrade is requested: by SIGUSR2, or on an abstract Unix socket that is named after the
//! process. The socket needs no admin port and no token. Releases that cannot upgrade in place do
//! not open it. `corelane reload` uses the same socket.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::Duration;

use dataplane::publish::Publisher;
use proxy::ActiveConfig;
use rustix::net::sockopt::socket_peercred;
use serde::{Deserialize, Serialize};

use super::UpgradeError;
use crate::node::config::reload_request;
use crate::node::signals::Orders;
use crate::node::startup::shard_threads::ShardThreads;

/// The bytes that `corelane upgrade` sends to the node's upgrade socket to request an upgrade.
pub(crate) const REQUEST: &[u8; 8] = b"upgrade\n";
/// Like [`REQUEST`], from a client that also reads [`Response::Accepted`] and [`Response::Notice`].
/// An earlier release closes the connection instead.
pub(crate) const REQUEST_WITH_NOTICES: &[u8; 8] = b"notices\n";
/// Like [`REQUEST_WITH_NOTICES`], followed by a line with [`UpgradeSettings`] as JSON.
pub(crate) const REQUEST_WITH_SETTINGS: &[u8; 8] = b"options\n";
/// The bytes with which `corelane upgrade` asks the new process for the routes that it treats
/// differently from earlier releases, and about keys above `maxmemory`. The response is a JSON list of messages.
pub(crate) const WARNINGS_REQUEST: &[u8; 8] = b"warning\n";
/// The bytes that `corelane reload` sends. The node responds with [`Response::Accepted`], then with
/// the outcome. An earlier release closes the connection instead.
pub(crate) const RELOAD_REQUEST: &[u8; 8] = b"reloads\n";
const MAX_FLAGS_BYTES: u64 = 4 << 20;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// A line of the node's JSON response to a request.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Response {
    /// The node has understood [`REQUEST_WITH_NOTICES`] or [`RELOAD_REQUEST`].
    Accepted,
    /// Clients will wait for keys, which use `key_bytes` of memory.
    #[serde(rename_all = "camelCase")]
    Notice {
        text: String,
        key_bytes: u64,
    },
    Upgraded {
        pid: u32,
    },
    /// The node has accepted its files. `warnings` has the other errors, such as a listener that is
    /// not served.
    Reloaded {
        summary: String,
        warnings: Vec<String>,
    },
    /// The node cannot reload, because it has passed its ports to a new process.
    Upgrading,
    Failed {
        reason: String,
    },
}

/// The options of one upgrade.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct UpgradeSettings {
    /// The flags that replace those of the running process.
    pub(crate) flags: Option<Vec<String>>,
    /// Replaces the node's `--keep-streams`.
    pub(crate) keep_streams_seconds: Option<u32>,
}

/// The sender of an upgrade request. By default that is a signal, which gets no response.
#[derive(Default)]
pub(crate) struct Client {
    stream: Option<UnixStream>,
    reads_notices: bool,
    pub(super) settings: UpgradeSettings,
}

/// An event for the main thread of a running node.
pub(super) enum Event {
    Upgrade(Client),
    ShardsEnded(Result<(), String>),
}

/// Passes one upgrade request at a time to the main thread.
#[derive(Clone)]
pub(crate) struct Requester {
    pub(super) events: mpsc::Sender<Event>,
    pub(super) is_busy: Arc<AtomicBool>,
}

/// The main thread's end of a [`Requester`].
pub(crate) struct Requests {
    pub(super) events: mpsc::Receiver<Event>,
    pub(crate) requester: Requester,
    /// A warning about the loaded keys, for the `corelane upgrade` that has started this process.
    load_warning: Arc<OnceLock<String>>,
}

pub(crate) fn socket_address(pid: u32) -> io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(format!("corelane/upgrade/{pid}"))
}

impl Requests {
    /// Opens the upgrade request socket. If that fails, SIGUSR2 still works. A sidecar has no
    /// `orders`, and takes only upgrades.
    pub(crate) fn listen(
        served: Publisher<ActiveConfig>,
        orders: impl Into<Option<Orders>>,
    ) -> Self {
        let orders = orders.into();
        let (sender, events) = mpsc::channel();
        let requester = Requester { events: sender, is_busy: Arc::default() };
        let own = requester.clone();
        let load_warning = Arc::<OnceLock<String>>::default();
        let warning = load_warning.clone();
        let started = socket_address(std::process::id())
            .and_then(|address| UnixListener::bind_addr(&address))
            .and_then(|listener| {
                let thread = std::thread::Builder::new().name("upgrade".into());
                thread.spawn(move || own.accept(&listener, &served, &warning, orders.as_ref()))
            });
        if let Err(error) = started {
            tracing::info!(%error, "`corelane upgrade` cannot reach this process; use SIGUSR2");
        }
        Self { events, requester, load_warning }
    }

    /// Logs a warning about the loaded keys, and passes it to `corelane upgrade`.
    pub(crate) fn warn_about_load(&self, warning: String) {
        tracing::warn!("{}", self.load_warning.get_or_init(|| warning));
    }

    /// Starts the thread that reports the end of the shards to the main thread.
    pub(crate) fn watch(&self, shards: &mut ShardThreads) -> Result<(), String> {
        let events = self.requester.events.clone();
        shards.on_end(move |outcome| drop(events.send(Event::ShardsEnded(outcome))))
    }
}

impl Requester {
    /// Requests an upgrade, whose outcome goes to `client` and to the log.
    pub(crate) fn request(&self, client: Client) {
        if self.is_busy.swap(true, Ordering::AcqRel) {
            tracing::warn!("{}", UpgradeError::InProgress);
            return client.respond(&Err(UpgradeError::InProgress));
        }
        // Without a receiver the process is ending, and the client sees its connection closed.
        let _ = self.events.send(Event::Upgrade(client));
    }

    fn accept(
        &self,
        listener: &UnixListener,
        served: &Publisher<ActiveConfig>,
        load_warning: &OnceLock<String>,
        orders: Option<&Orders>,
    ) {
        for client in listener.incoming() {
            let Ok(mut client) = client else {
                std::thread::sleep(ACCEPT_BACKOFF);
                continue;
            };
            let own = rustix::process::geteuid();
            if !socket_peercred(&client).is_ok_and(|peer| peer.uid == own || peer.uid.is_root()) {
                Client { stream: Some(client), ..Client::default() }
                    .respond(&Err(UpgradeError::Forbidden));
                continue;
            }
            let mut request = [0; REQUEST.len()];
            let read = client
                .set_read_timeout(Some(REQUEST_TIMEOUT))
                .and_then(|()| client.read_exact(&mut request));

            let mut settings = None;
            if read.is_ok() && request == *REQUEST_WITH_SETTINGS {
                let Ok(received) = read_settings(&client) else { continue };
                settings = Some(received);
            }

            let reads_notices = request == *REQUEST_WITH_NOTICES || settings.is_some();
            if read.is_ok() && (reads_notices || request == *REQUEST) {
                let settings = settings.unwrap_or_default();
                let mut client = Client { stream: Some(client), reads_notices, settings };
                if reads_notices {
                    client.send(&Response::Accepted);
                }
                self.request(client);
            } else if read.is_ok() && request == *WARNINGS_REQUEST && orders.is_some() {
                let mut warnings = documents::rewrite_warnings(served.subscribe().get().config());
                warnings.extend(load_warning.get().cloned());
                let _ = client.set_write_timeout(Some(REQUEST_TIMEOUT));
                let _ = serde_json::to_writer(client, &warnings); // the client may have left
            } else if read.is_ok()
                && request == *RELOAD_REQUEST
                && let Some(orders) = orders
            {
                let _ = client.set_write_timeout(Some(REQUEST_TIMEOUT));
                let mut client = Client { stream: Some(client), ..Client::default() };
                client.send(&Response::Accepted);
                client.send(&reload_request::run(orders));
            }
        }
    }
}

fn read_settings(client: &UnixStream) -> io::Result<UpgradeSettings> {
    let mut line = String::new();
    BufReader::new(client.take(MAX_FLAGS_BYTES)).read_line(&mut line)?;

    Ok(serde_json::from_str(&line)?)
}

impl Client {
    pub(super) fn notify(&mut self, text: String, key_bytes: u64) {
        if self.reads_notices {
            self.send(&Response::Notice { text, key_bytes });
        }
    }

    pub(super) fn respond(mut self, outcome: &Result<u32, UpgradeError>) {
        self.send(&match outcome {
            Ok(pid) => Response::Upgraded { pid: *pid },
            Err(error) => Response::Failed { reason: error.to_string() },
        });
    }

    fn send(&mut self, response: &Response) {
        if let (Some(stream), Ok(line)) = (&mut self.stream, serde_json::to_string(response)) {
            let _ = stream.write_all((line + "\n").as_bytes()); // the client may have left
        }
    }
}
