//! `corelane job cordon` and `drain`, and the commands that undo them.

use clap::Args;
use jobs::{JobRequest, WorkerList};

use super::client;
use super::commands::{self, Server};

/// The worker that a command is about.
#[derive(Clone, Debug, Args)]
pub(crate) struct WorkerTarget {
    /// Number or name in `corelane job workers`, or `this` for a node without a cluster.
    node: String,
    #[command(flatten)]
    server: Server,
}

impl WorkerTarget {
    pub(super) fn request(&self, request: fn(u64) -> JobRequest) -> Result<(), String> {
        commands::request(&request(self.number()?), &self.server)
    }

    fn number(&self) -> Result<u64, String> {
        let name = self.node.as_str();
        if let Ok(number) = if name == "this" { Ok(0) } else { name.parse() } {
            return Ok(number);
        }
        let WorkerList { workers } = client::read(&self.server.client()?, "/api/v1/jobs/workers")?;
        let named = workers.iter().filter(|worker| worker.offer.name.as_deref() == Some(name));
        let hint = "`corelane job workers` lists their numbers";
        match named.map(|worker| worker.node).collect::<Vec<_>>()[..] {
            [number] => Ok(number),
            [] => Err(format!("no worker has the name '{}'; {hint}", name.escape_debug())),
            _ => Err(format!("several workers have the name {name}; {hint}")),
        }
    }
}
