//! `corelane demo`: a cluster of three nodes on loopback, with sample services, jobs and traffic.
//!
//! Nodes and sidecars are child processes of this binary. The sample services and their clients
//! are threads of the demo itself.

mod cache_traffic;
mod cluster;
mod http_traffic;
mod process;
mod services;

use std::fmt::Write;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use controlplane::api::{CallError, TOKEN_FILE};

use cluster::Cluster;
use process::Launcher;
pub(crate) use process::{CHILD_COMMAND, ChildOptions, run_child};

const SUPERVISION_INTERVAL: Duration = Duration::from_millis(100);

/// The flags of `corelane demo`.
#[derive(Debug, Args)]
pub(crate) struct DemoOptions {
    /// Use free ports, even if the default ones are not taken.
    #[arg(long)]
    free_ports: bool,
}

#[derive(Debug, thiserror::Error)]
enum DemoError {
    #[error("cannot create the directory {}: {source}", path.display())]
    Directory { path: PathBuf, source: io::Error },
    #[error("{name} has not started:\n{log}")]
    Start { name: String, log: String },
    #[error("cannot set up the cluster: {0}")]
    Api(#[from] CallError),
    #[error("the cluster has rejected the documents of the demo: {0}")]
    Documents(String),
    #[error("cannot write to the cache: {0}")]
    Cache(#[from] redis::RedisError),
    #[error("the replicas of the cache have not come into sync")]
    Replication,
    #[error("interrupted")]
    Interrupted,
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Runs the demo until a signal ends it.
///
/// # Errors
/// A message for the user, if the demo cannot start.
pub(crate) fn run(options: &DemoOptions) -> Result<(), String> {
    match start_and_supervise(options) {
        Ok(()) | Err(DemoError::Interrupted) => {
            print_text("\nThe demo has ended. Its processes and its directory are removed.\n");
            Ok(())
        }
        Err(error) => Err(error.to_string()),
    }
}

fn start_and_supervise(options: &DemoOptions) -> Result<(), DemoError> {
    // Declared first, so that it removes the directory after the children have ended.
    let launcher = Launcher::new()?;
    print_text(&format!(
        "Starting three nodes and six sidecars in {}\n",
        launcher.directory().display()
    ));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();
    let drive = move || runtime.block_on(std::future::pending::<()>());
    std::thread::Builder::new().name("services".into()).spawn(drive)?;

    let mut cluster = Cluster::start(&launcher, options.free_ports, &handle)?;
    cache_traffic::start(cluster.nodes.iter().map(|node| node.resp).collect())?;
    http_traffic::start(&handle, cluster.nodes.iter().map(|node| node.http).collect());
    print_text(&introduction(&cluster, &launcher));
    while !launcher.is_interrupted() {
        for message in cluster.processes().filter_map(|process| process.supervise(&launcher)) {
            print_text(&format!("{message}\n"));
        }
        std::thread::sleep(SUPERVISION_INTERVAL);
    }
    Ok(())
}

/// Prints to standard output, ignoring errors so that the demo survives a closed pipe.
fn print_text(text: &str) {
    let _ = crate::stdout::print_text(text);
}

fn introduction(cluster: &Cluster, launcher: &Launcher) -> String {
    let mut table = format!("  {:6}{:9}{:17}{:17}ADMIN\n", "NODE", "PID", "REDIS", "HTTP");
    for node in &cluster.nodes {
        let number = node.number;
        let (pid, resp, http) = (node.process.id(), node.resp.to_string(), node.http.to_string());
        let _ = writeln!(table, "  {number:<6}{pid:<9}{resp:17}{http:17}{}", node.admin);
    }
    let first = &cluster.nodes[0];
    let (admin, http, resp_port) = (first.admin, first.http, first.resp.port());
    let token_file = launcher.directory().join("node-1").join(TOKEN_FILE).display().to_string();
    let token_file = match token_file.chars().all(|c| c.is_alphanumeric() || "/._-".contains(c)) {
        true => token_file,
        false => format!("'{}'", token_file.replace('\'', r"'\''")),
    };
    let primary = cluster.nodes.iter().find(|node| node.number == cluster.primary);
    let primary = primary.unwrap_or(first).process.id();
    format!(
        "
  Console: http://{admin}/ui/
  Token for its actions: cat {token_file}

{table}
Try these in another terminal, and watch the console:

  # Send a request through the mesh.
  curl http://{http}/
  # Exceed the cluster-wide rate limit.
  curl -sI -H 'X-Api-Key: me' 'http://{http}/api/[1-30]' | grep ^HTTP
  # Write a key, kill the primary of the cache, and read the key from the new one.
  redis-cli -p {resp_port} set greeting hello
  kill -9 {primary}; sleep 2
  redis-cli -p {resp_port} get greeting

The job sync-rates has a failed run that you can inspect and retry. Ctrl-C removes everything.
ready
"
    )
}
