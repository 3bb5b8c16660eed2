//! `corelane cni`: the agent on a Kubernetes node that redirects the connections of unprivileged pods.
//!
//! ```text
//! CNI plugin creates a network namespace --> the agent listens on an abstract socket inside it
//! `corelane intercept --cni` in the pod --rules--> the agent runs nft there --> the pod starts
//! ```
//! A pod can thus reach only its own namespace, and cannot start before its rules exist. Only the first
//! request of a namespace counts, so its later containers cannot change them. The agent changes no
//! file of the node, and needs no API server.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use clap::Args;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use signal_hook::consts::{SIGINT, SIGTERM};

use super::intercept::{self, Rules};
use crate::node::observe::log_options::LogOptions;

/// The name of the agent's abstract socket in the network namespace of each pod.
const SOCKET_NAME: &str = "corelane.dev/cni";
/// The agent's response if the namespace has its rules. Any other response is an error message.
const INSTALLED: &str = "installed";
const MAX_MESSAGE_BYTES: u64 = 64 << 10;
/// Interval at which the agent polls for new namespaces, and a pod polls for the agent.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a pod waits for the agent. The kubelet then shows the error, and restarts the container.
const AGENT_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the agent waits for the request on a new connection.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause after each request, which bounds the work that one pod can cause.
const REQUEST_PAUSE: Duration = Duration::from_secs(1);

/// Flags of `corelane cni`.
#[derive(Debug, Args)]
pub(crate) struct CniOptions {
    /// Directory in which the container runtime mounts the network namespaces of pods.
    #[arg(long, value_name = "DIR", default_value = "/var/run/netns")]
    namespaces: PathBuf,
    #[command(flatten)]
    pub(crate) log: LogOptions,
}

/// Why the agent stops, or why a pod gets no rules.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CniError {
    #[error("--namespaces {}: {source}", path.display())]
    Directory { path: PathBuf, source: io::Error },
    #[error("cannot enter network namespaces; the agent needs root with SYS_ADMIN and NET_ADMIN")]
    Permission,
    #[error("cannot catch signals: {0}")]
    Signals(io::Error),
    #[error("no response from `corelane cni` on this node ({0}); check its DaemonSet")]
    NoAgent(io::Error),
    #[error("`corelane cni` has not installed the rules: {0}")]
    Rejected(String),
}

/// Asks the node's agent for the rules of this network namespace, and waits until they exist.
pub(super) fn request_rules(rules: &Rules) -> Result<(), CniError> {
    let exchange = || {
        let mut stream = UnixStream::connect_addr(&SocketAddr::from_abstract_name(SOCKET_NAME)?)?;
        stream.set_read_timeout(Some(AGENT_TIMEOUT))?;
        stream.write_all(&serde_json::to_vec(rules)?)?;
        stream.shutdown(Shutdown::Write)?;
        let response = io::read_to_string(stream.take(MAX_MESSAGE_BYTES))?;
        if response.is_empty() { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(response) }
    };
    let started = Instant::now();
    loop {
        match exchange() {
            Ok(response) if response == INSTALLED => return Ok(()),
            Ok(message) => return Err(CniError::Rejected(message)),
            Err(error) if started.elapsed() > AGENT_TIMEOUT => {
                return Err(CniError::NoAgent(error));
            }
            Err(_) => std::thread::sleep(POLL_INTERVAL),
        }
    }
}

/// Runs the agent until SIGTERM or SIGINT.
pub(crate) fn run(options: &CniOptions) -> Result<(), CniError> {
    let is_stopping = Arc::new(AtomicBool::new(false));
    for signal in [SIGTERM, SIGINT] {
        signal_hook::flag::register(signal, is_stopping.clone()).map_err(CniError::Signals)?;
    }
    let directory = &options.namespaces;
    tracing::info!("serving the network namespaces in {}", directory.display());
    let mut served = HashMap::new();
    while !is_stopping.load(Ordering::Relaxed) {
        let paths = pod_namespaces(directory)
            .map_err(|source| CniError::Directory { path: directory.clone(), source })?;
        served.retain(|path, _| paths.contains(path));
        for path in paths {
            if served.contains_key(&path) {
                continue;
            }
            match PodSocket::open(&path) {
                Ok(socket) => drop(served.insert(path, socket)),
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                    return Err(CniError::Permission);
                }
                // The runtime creates the file before it mounts the namespace there.
                Err(error) => tracing::debug!(%error, "cannot serve {} yet", path.display()),
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

fn pod_namespaces(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = std::fs::read_dir(directory)?.flatten();
    let pod_entries =
        entries.filter(|entry| entry.file_name().to_str().is_some_and(is_pod_namespace));
    Ok(pod_entries.map(|entry| entry.path()).collect())
}

/// Whether a namespace has a name of containerd (`cni-UUID`) or CRI-O (`UUID`). The processes in other
/// namespaces of the node must not get rules.
fn is_pod_namespace(name: &str) -> bool {
    let groups = || name.strip_prefix("cni-").unwrap_or(name).split('-');
    groups().map(str::len).eq([8, 4, 4, 4, 12])
        && groups().flat_map(str::bytes).all(|byte| byte.is_ascii_hexdigit())
}

/// The agent's listener in one pod. Dropping it ends its thread, which would otherwise keep the
/// network namespace alive.
struct PodSocket(Arc<UnixListener>);

impl PodSocket {
    fn open(path: &Path) -> io::Result<Self> {
        let (namespace, name) = (File::open(path)?, path.display().to_string());
        let (sender, bound) = mpsc::channel();
        // Sockets and child processes belong to the network namespace of the thread that creates them.
        std::thread::Builder::new().name("pod".into()).spawn(move || {
            let bind = || {
                move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
                UnixListener::bind_addr(&SocketAddr::from_abstract_name(SOCKET_NAME)?).map(Arc::new)
            };
            match bind() {
                Ok(listener) => {
                    let _ = sender.send(Ok(listener.clone()));
                    serve(&listener, &name);
                }
                Err(error) => drop(sender.send(Err(error))),
            }
        })?;
        bound.recv().map_err(io::Error::other)?.map(Self)
    }
}

impl Drop for PodSocket {
    fn drop(&mut self) {
        // A blocked `accept` then fails with EINVAL.
        let _ = rustix::net::shutdown(&*self.0, rustix::net::Shutdown::Both);
    }
}

fn serve(listener: &UnixListener, namespace: &str) {
    loop {
        let outcome = match listener.accept() {
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => return,
            accepted => accepted.and_then(|(stream, _)| respond(&stream)),
        };
        match outcome {
            Ok(()) => tracing::info!("{namespace} has its rules"),
            Err(error) => tracing::warn!(%error, "{namespace} gets no rules"),
        }
        std::thread::sleep(REQUEST_PAUSE);
    }
}

fn respond(mut stream: &UnixStream) -> io::Result<()> {
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    stream.set_write_timeout(Some(REQUEST_TIMEOUT))?;
    let request = io::read_to_string(stream.take(MAX_MESSAGE_BYTES))?;
    let outcome = serde_json::from_str(&request)
        .map_err(io::Error::other)
        .and_then(|rules| intercept::install_once(&rules).map_err(io::Error::other));
    let response = outcome.as_ref().map_or_else(ToString::to_string, |()| INSTALLED.into());
    stream.write_all(response.as_bytes()).and(outcome)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_namespaces_of_pods_are_served() {
        let uuid = "0b6e2c1a-3f4d-4e5a-9b7c-1d2e3f4a5b6c";
        for name in [uuid.into(), format!("cni-{uuid}")] {
            assert!(is_pod_namespace(&name), "{name}");
        }
        for name in ["vpn".into(), format!("netns-{uuid}"), uuid.replace('a', "x")] {
            assert!(!is_pod_namespace(&name), "{name}");
        }
    }
}
