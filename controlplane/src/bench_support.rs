//! Benchmark support: a Raft log with an empty state machine. Not part of the public interface.

mod members;

pub use members::{MemberCounts, SimulatedMembers};

use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use net::runtime::{random, start_runtime};
use raft::peer::{Authority, Endpoint, Identity, NodeKey, Service, Services, serve};
use raft::{Group, Settings, SnapshotWriter, StateMachine};
use tokio::runtime::Handle;

/// The `tracing` target of this module. It must stay stable, because users' log filters and JSON
/// log consumers depend on it.
const LOG_TARGET: &str = "controlplane::measure";

/// The ID that routes RPCs between nodes to the benchmark's Raft group.
const SERVICE: u8 = 1;
/// Timeout for the other members to come up.
const TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(50);

struct Count;

impl StateMachine for Count {
    fn apply(&mut self, _: &[u8]) -> Vec<u8> {
        Vec::new()
    }

    fn snapshot(&self) -> SnapshotWriter {
        Box::new(|_| Ok(()))
    }

    fn restore(&mut self, _: &[u8]) -> Result<(), String> {
        Ok(())
    }
}

/// Creates serialized identities for members 1 to `count`.
///
/// # Errors
/// Key generation or signing fails.
pub fn identities(count: u64) -> Result<Vec<String>, String> {
    let authority = Authority::create()?;
    let identity = |node| {
        let key = NodeKey::create()?;
        let (certificate, until_ms) = authority.sign(node, &key.public())?;
        let authorities = vec![authority.certificate().to_vec()];
        let identity = Identity { node, authorities, certificate, until_ms, key: key.to_der() };
        serde_json::to_string(&identity).map_err(|error| error.to_string())
    };
    (1..=count).map(identity).collect()
}

/// One member of the benchmark's Raft group.
pub struct LogMember {
    node: u64,
    group: Arc<Group>,
    runtime: Handle,
}

impl std::fmt::Debug for LogMember {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "LogMember({})", self.node)
    }
}

impl LogMember {
    /// Starts a member that stores its log in `dir`.
    ///
    /// # Errors
    /// The identity is invalid, or the log or listener cannot be opened.
    pub fn start(dir: &Path, identity: &str, listen: SocketAddr) -> Result<Self, String> {
        let identity: Identity =
            serde_json::from_str(identity).map_err(|error| error.to_string())?;
        let text = |error: std::io::Error| error.to_string();
        let runtime = start_runtime("log").map_err(text)?;
        let (endpoint, node) = (Arc::new(Endpoint::default()), identity.node);
        endpoint.identify(&identity)?;
        let (dir, directory) = (dir.to_owned(), node);
        let settings = Settings { node, dir, service: SERVICE, directory, salt: random() };
        let group = Group::start(settings, endpoint.clone(), Box::new(Count));
        let group = Arc::new(runtime.block_on(group)?);
        let services = Services::from([(SERVICE, group.clone() as Arc<dyn Service>)]);
        let listener = TcpListener::bind(listen).map_err(text)?;
        listener.set_nonblocking(true).map_err(text)?;
        runtime.spawn(async move {
            match tokio::net::TcpListener::from_std(listener) {
                Ok(listener) => serve(listener, endpoint, Arc::new(services)).await,
                Err(error) => tracing::error!(target: LOG_TARGET, "{error}"),
            }
        });
        Ok(Self { node, group, runtime })
    }

    /// Bootstraps the group with this member as leader. `addresses` is ordered by node ID, starting
    /// with this member.
    ///
    /// # Errors
    /// A member cannot be added in time.
    pub fn found(&self, addresses: &[String]) -> Result<(), String> {
        self.runtime.block_on(async {
            let first = addresses.first().ok_or("there is no address")?;
            self.group.found(self.node, first).await?;
            let end = Instant::now() + TIMEOUT;
            for (address, node) in addresses.iter().zip(1..).skip(1) {
                while let Err(error) = self.group.add(node, address).await {
                    if Instant::now() > end {
                        return Err(error.to_string());
                    }
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
            let voters = (1..=addresses.len() as u64).collect();
            self.group.set_voters(voters).await.map_err(|error| error.to_string())
        })
    }

    /// Runs `writers` tasks that each commit entries sequentially, and returns the latency of every
    /// entry.
    ///
    /// # Errors
    /// A proposal fails.
    pub fn write(
        &self,
        writers: usize,
        bytes: usize,
        duration: Duration,
    ) -> Result<Vec<Duration>, String> {
        let runtime = start_runtime("writers").map_err(|error| error.to_string())?;
        let end = Instant::now() + duration;
        let tasks: Vec<_> = (0..writers)
            .map(|_| {
                let group = self.group.clone();
                runtime.spawn(async move {
                    let mut times = Vec::new();
                    while Instant::now() < end {
                        let began = Instant::now();
                        group.propose(vec![7; bytes]).await.map_err(|error| error.to_string())?;
                        times.push(began.elapsed());
                    }
                    Ok::<_, String>(times)
                })
            })
            .collect();
        let mut all = Vec::new();
        for task in tasks {
            all.extend(self.runtime.block_on(task).map_err(|error| error.to_string())??);
        }
        Ok(all)
    }
}
