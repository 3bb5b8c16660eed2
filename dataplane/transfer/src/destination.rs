//! The server or cluster that an import writes to: it sends each command to the owner of its slot.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use base::ids::{SLOTS, SlotId};
use redis::{Cmd, Pipeline, Value};

use super::address::Address;
use super::server::{Server, SlotRange};
use crate::restore::words::Words;

/// How long to retry commands that a cluster has rejected, for example during a failover.
const REDIRECTION_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(20);

type Node = (String, u16);

/// Commands that run together or not at all: a single one, or a transaction.
pub(super) struct Unit {
    /// The hash slot of the commands' keys; `None` if they have no keys, in which case they run on
    /// every primary.
    slot: Option<SlotId>,
    commands: Vec<Cmd>,
}

impl Unit {
    /// Wraps the commands in MULTI and EXEC if there are several.
    pub(super) fn atomic(slot: Option<SlotId>, commands: Vec<Words>) -> Self {
        let is_transaction = commands.len() > 1;
        let mut all = Vec::from_iter(is_transaction.then(|| redis::cmd("MULTI")));
        for words in commands {
            let mut command = Cmd::new();
            words.iter().for_each(|word| _ = command.arg(&word[..]));
            all.push(command);
        }
        all.extend(is_transaction.then(|| redis::cmd("EXEC")));
        Self { slot, commands: all }
    }
}

/// The server that receives the keys, or the primaries of its cluster.
pub struct Destination {
    address: Address,
    /// The connection to the seed server, whose address the user gave.
    seed: Server,
    /// The owners of the slots; empty unless the server is part of a cluster.
    ranges: Vec<SlotRange>,
    /// The index into `ranges` for each slot.
    range_of: Vec<usize>,
    primaries: BTreeMap<Node, Server>,
    /// Whether a command or transaction may depend on earlier ones for the same slot, so that their
    /// order must be kept.
    pub(super) needs_order: bool,
}

impl Destination {
    /// Connects to a server, and reads the owners of the slots if it is part of a cluster.
    pub fn connect(address: &Address) -> Result<Self, String> {
        let (seed, address) = (Server::connect(address)?, address.clone());
        let mut this = Self {
            address,
            seed,
            ranges: Vec::new(),
            range_of: Vec::new(),
            primaries: BTreeMap::new(),
            needs_order: false,
        };
        this.detect_cluster()?;
        Ok(this)
    }

    /// Fetches the slot ranges if the server is part of a cluster. A standalone server may become
    /// part of one later.
    pub(super) fn detect_cluster(&mut self) -> Result<(), String> {
        if !self.is_cluster() && self.seed.is_in_cluster()? {
            self.read_slots()?;
        }
        Ok(())
    }

    /// The address that the user gave.
    pub fn address(&self) -> &Address {
        &self.address
    }

    pub(super) fn is_cluster(&self) -> bool {
        !self.ranges.is_empty()
    }

    fn read_slots(&mut self) -> Result<(), String> {
        self.ranges = self.seed.slot_ranges()?;
        // A slot without an owner goes to any node, which names the reason.
        self.range_of = vec![0; SLOTS.into()];
        for (index, range) in self.ranges.iter().enumerate() {
            self.range_of
                .iter_mut()
                .take(range.last + 1)
                .skip(range.first)
                .for_each(|it| *it = index);
        }
        let nodes: BTreeSet<&Node> = self.ranges.iter().map(|range| &range.primary).collect();
        self.primaries.retain(|node, _| nodes.contains(node));
        for node in nodes {
            if !self.primaries.contains_key(node) {
                self.primaries
                    .insert(node.clone(), Server::connect(&self.address.of_peer(&node.0, node.1))?);
            }
        }
        Ok(())
    }

    /// The import's destination servers: the standalone server, or all primaries of the cluster.
    pub fn servers(&mut self) -> Vec<&mut Server> {
        if self.is_cluster() { self.primaries.values_mut().collect() } else { vec![&mut self.seed] }
    }

    pub(super) fn select(&mut self, db: u32) -> Result<(), String> {
        if db != 0 && self.is_cluster() {
            return Err(format!(
                "{} is part of a cluster, which has only database 0, so it cannot take database {db}",
                self.address.name()
            ));
        }
        self.seed.select(db)
    }

    /// Runs a batch of single commands and transactions, and returns the last reply of each.
    pub(super) fn run(&mut self, units: &[Unit]) -> Result<Vec<Value>, String> {
        let mut replies = Vec::with_capacity(units.len());
        for run in units.chunk_by(|a, b| a.slot.is_some() && b.slot.is_some()) {
            if self.is_cluster() && run[0].slot.is_some() {
                replies.extend(self.run_in_cluster(run)?);
                continue;
            }
            if self.is_cluster() {
                self.read_slots()?; // no redirection would reveal a new primary
            }
            let mut last = Vec::new();
            for server in self.servers() {
                let all = run.iter().zip(exchange(server, run.iter())?);
                last = all
                    .map(|(unit, replies)| last_reply(server, unit, replies))
                    .collect::<Result<_, _>>()?;
            }
            replies.extend(last);
        }
        Ok(replies)
    }

    fn run_in_cluster(&mut self, units: &[Unit]) -> Result<Vec<Value>, String> {
        let deadline = Instant::now() + REDIRECTION_TIMEOUT;
        let mut done: Vec<Option<Value>> = vec![None; units.len()];
        while done.iter().any(Option::is_none) {
            let mut rejected = BTreeSet::new();
            for (node, server) in &mut self.primaries {
                let owns = |slot: SlotId| {
                    self.ranges[self.range_of[usize::from(slot.get())]].primary == *node
                };
                let own: Vec<usize> = (0..units.len())
                    .filter(|n| done[*n].is_none() && units[*n].slot.is_some_and(owns))
                    .collect();
                for (&n, replies) in
                    own.iter().zip(exchange(server, own.iter().map(|n| &units[*n]))?)
                {
                    if replies.iter().any(is_redirection) && Instant::now() < deadline {
                        rejected.insert(units[n].slot);
                    } else if self.needs_order && rejected.contains(&units[n].slot) {
                        last_reply(server, &units[n], replies)?;
                        return Err("a cancelled move of slots has reordered two writes; import again with --replace".into());
                    } else {
                        done[n] = Some(last_reply(server, &units[n], replies)?);
                    }
                }
            }
            if !rejected.is_empty() {
                std::thread::sleep(RETRY_DELAY);
                self.read_slots()?;
            }
        }
        Ok(done.into_iter().flatten().collect())
    }
}

/// Sends single commands and transactions in one pipeline, and returns the replies of each.
fn exchange<'a>(
    server: &mut Server,
    units: impl Iterator<Item = &'a Unit> + Clone,
) -> Result<Vec<Vec<Value>>, String> {
    let mut pipeline = Pipeline::new();
    for command in units.clone().flat_map(|unit| &unit.commands) {
        pipeline.add_command(command.clone());
    }
    let mut replies = server.ask(&mut pipeline)?.into_iter();
    Ok(units.map(|unit| replies.by_ref().take(unit.commands.len()).collect()).collect())
}

/// The last reply of a command or transaction, or its first error with the failed command's name
/// and first argument.
fn last_reply(server: &Server, unit: &Unit, replies: Vec<Value>) -> Result<Value, String> {
    replies.into_iter().zip(&unit.commands).try_fold(Value::Nil, |_, (reply, command)| {
        server.check(reply).map_err(|error| {
            let words = command.args_iter().take(2).filter_map(|arg| match arg {
                redis::Arg::Simple(word) => Some(String::from_utf8_lossy(word)),
                _ => None,
            });
            format!("{error} (at {:.100})", words.collect::<Vec<_>>().join(" "))
        })
    })
}

/// Whether `reply` means that the command did not run, and can be retried on another node or later.
fn is_redirection(reply: &Value) -> bool {
    matches!(reply, Value::ServerError(error) if matches!(error.code(), "MOVED" | "CLUSTERDOWN"))
}
