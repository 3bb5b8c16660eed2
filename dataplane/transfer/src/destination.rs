//! The server or cluster that an import writes to: it sends each command to the owner of its slot.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use base::ids::{SLOTS, SlotId};
use redis::{Cmd, Pipeline, Value};

use super::address::Address;
use super::server::{MEMORY_RETRY_DELAY, MEMORY_TIMEOUT, Server, SlotRange};
use crate::restore::words::Words;

/// How long a cluster may reject all commands, for example during a failover.
const REDIRECTION_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// Size above which the ordered commands of a slot form another transaction. A server queues at most 1 GiB.
const MAX_MERGED_BYTES: usize = 16 << 20;

type Node = (String, u16);

/// Commands that run together or not at all: a single one, or a transaction.
pub(super) struct Unit {
    /// The hash slot of the commands' keys; `None` if they have no keys, in which case they run on
    /// every primary.
    slot: Option<SlotId>,
    commands: Vec<Cmd>,
    /// Whether an OOM error is returned as the reply.
    may_lack_memory: bool,
}

/// The outcome of commands for which the server may have no memory.
#[derive(Debug)]
pub(super) enum Attempt {
    /// All commands have run, with this last reply.
    Done(Value),
    /// No command has run.
    Refused(String),
    /// A command was refused, and the others of its transaction have run.
    PartlyRefused(String),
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
        Self { slot, commands: all, may_lack_memory: false }
    }

    /// One transaction with the commands of `units`, which have the same slot.
    fn merged<'a>(slot: Option<SlotId>, units: impl Iterator<Item = &'a Self>) -> Self {
        let mut commands = vec![redis::cmd("MULTI")];
        commands.extend(units.flat_map(Self::body).cloned());
        commands.push(redis::cmd("EXEC"));

        Self { slot, commands, may_lack_memory: false }
    }

    /// The commands without MULTI and EXEC.
    fn body(&self) -> &[Cmd] {
        match &self.commands[..] {
            [_multi, body @ .., _exec] => body,
            single => single,
        }
    }

    fn bytes(&self) -> usize {
        let length = |arg: redis::Arg<&[u8]>| match arg {
            redis::Arg::Simple(word) => word.len(),
            _ => 0,
        };

        self.commands.iter().flat_map(Cmd::args_iter).map(length).sum()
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
                replies.extend(match self.needs_order {
                    true => self.run_in_order(run)?,
                    false => self.run_in_cluster(&run.iter().collect::<Vec<_>>())?,
                });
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

    /// Runs independent units, and repeats those that are refused for lack of memory, until
    /// [`MEMORY_TIMEOUT`]. A nearly full node refuses writes until it has freed the buffers of earlier ones.
    pub(super) fn run_when_room(&mut self, mut units: Vec<Unit>) -> Result<(), String> {
        let deadline = Instant::now() + MEMORY_TIMEOUT;

        loop {
            let may_retry = Instant::now() < deadline;
            units.iter_mut().for_each(|unit| unit.may_lack_memory = may_retry);
            let replies = self.run(&units)?;

            let mut refused = Vec::new();
            for (unit, reply) in units.into_iter().zip(replies) {
                if matches!(reply, Value::ServerError(_)) {
                    refused.push(unit);
                } else if lacks_memory(&reply) {
                    // A part of the transaction has run, which a repeat could duplicate.
                    let server = unit.slot.map_or(&self.seed, |slot| self.owner(slot));
                    last_reply(server, &Unit { may_lack_memory: false, ..unit }, vec![reply])?;
                }
            }
            if refused.is_empty() {
                return Ok(());
            }

            units = refused;
            std::thread::sleep(MEMORY_RETRY_DELAY);
        }
    }

    /// Runs the commands of one key as a transaction, which the server may refuse for lack of memory.
    pub(super) fn attempt(
        &mut self,
        slot: SlotId,
        commands: Vec<Words>,
    ) -> Result<Attempt, String> {
        let unit = Unit { may_lack_memory: true, ..Unit::atomic(Some(slot), commands) };
        let reply = self.run(&[unit])?.pop().unwrap_or_default();
        let has_run = matches!(reply, Value::Array(_));

        Ok(match self.owner(slot).check(reply) {
            Ok(reply) => Attempt::Done(reply),
            Err(reason) if has_run => Attempt::PartlyRefused(reason),
            Err(reason) => Attempt::Refused(reason),
        })
    }

    /// The server that receives the commands for `slot`.
    fn owner(&self, slot: SlotId) -> &Server {
        let range = self.range_of.get(usize::from(slot.get())).and_then(|it| self.ranges.get(*it));

        range.and_then(|range| self.primaries.get(&range.primary)).unwrap_or(&self.seed)
    }

    /// Runs the units of each slot as one transaction. When a move of the slot is cancelled, a primary
    /// could otherwise redirect a write and then execute a later one.
    fn run_in_order(&mut self, mut units: &[Unit]) -> Result<Vec<Value>, String> {
        let mut replies = Vec::with_capacity(units.len());

        while !units.is_empty() {
            let mut bytes = 0;
            let fits = |unit: &&Unit| {
                bytes += unit.bytes();
                bytes <= MAX_MERGED_BYTES
            };
            let (round, rest) = units.split_at(units.iter().take_while(fits).count().max(1));

            let mut by_slot: BTreeMap<Option<SlotId>, Vec<&Unit>> = BTreeMap::new();
            round.iter().for_each(|unit| by_slot.entry(unit.slot).or_default().push(unit));
            let merged: BTreeMap<Option<SlotId>, Unit> = by_slot
                .iter()
                .filter(|(_, own)| own.len() > 1)
                .map(|(slot, own)| (*slot, Unit::merged(*slot, own.iter().copied())))
                .collect();

            let sent: Vec<&Unit> =
                by_slot.iter().map(|(slot, own)| merged.get(slot).unwrap_or(own[0])).collect();
            let mut results = BTreeMap::new();
            for ((slot, own), reply) in by_slot.iter().zip(self.run_in_cluster(&sent)?) {
                results.insert(*slot, split_reply(own, reply).into_iter());
            }

            replies.extend(round.iter().filter_map(|unit| results.get_mut(&unit.slot)?.next()));
            units = rest;
        }
        Ok(replies)
    }

    /// Runs units in any order, and follows their redirections.
    fn run_in_cluster(&mut self, units: &[&Unit]) -> Result<Vec<Value>, String> {
        let mut done: Vec<Option<Value>> = vec![None; units.len()];
        let mut deadline: Option<Instant> = None;

        loop {
            let may_retry = deadline.is_none_or(|deadline| Instant::now() < deadline);
            let mut redirects = BTreeMap::new();

            for (node, server) in &mut self.primaries {
                let owns = |slot: SlotId| {
                    self.ranges[self.range_of[usize::from(slot.get())]].primary == *node
                };
                let own: Vec<usize> = (0..units.len())
                    .filter(|n| done[*n].is_none() && units[*n].slot.is_some_and(owns))
                    .collect();

                for (&n, replies) in
                    own.iter().zip(exchange(server, own.iter().map(|n| units[*n]))?)
                {
                    if may_retry && replies.iter().any(is_redirection) {
                        redirects.extend(units[n].slot.zip(replies.iter().find_map(moved_to)));
                    } else {
                        done[n] = Some(last_reply(server, units[n], replies)?);
                        deadline = None;
                    }
                }
            }

            if done.iter().all(Option::is_some) {
                return Ok(done.into_iter().flatten().collect());
            }

            deadline.get_or_insert_with(|| Instant::now() + REDIRECTION_TIMEOUT);
            std::thread::sleep(RETRY_DELAY);
            self.read_slots()?;
            self.follow_redirects(redirects);
        }
    }

    /// Sends each slot to the node that MOVED has named, since the seed may learn of a move late.
    fn follow_redirects(&mut self, redirects: BTreeMap<SlotId, Node>) {
        for node in redirects.values().collect::<BTreeSet<_>>() {
            // The node may have failed since. Its slots then stay with the owner that the seed names.
            if !self.primaries.contains_key(node)
                && let Ok(server) = Server::connect(&self.address.of_peer(&node.0, node.1))
            {
                self.primaries.insert(node.clone(), server);
            }
        }

        for (slot, primary) in redirects {
            if self.primaries.contains_key(&primary) {
                let slot = usize::from(slot.get());
                self.range_of[slot] = self.ranges.len();
                self.ranges.push(SlotRange { first: slot, last: slot, primary });
            }
        }
    }
}

/// Divides the `reply` of a transaction that was merged from `units`.
fn split_reply(units: &[&Unit], reply: Value) -> Vec<Value> {
    if units.len() == 1 {
        return vec![reply];
    }

    let mut items = reply.into_sequence().unwrap_or_default().into_iter();
    let reply_of = |unit: &&Unit| match unit.body().len() {
        1 => items.next().unwrap_or_default(),
        count => Value::Array(items.by_ref().take(count).collect()),
    };
    units.iter().map(reply_of).collect()
}

/// The node that a MOVED error names.
fn moved_to(reply: &Value) -> Option<Node> {
    let Value::ServerError(error) = reply else { return None };
    let (_slot, address) = error.details().filter(|_| error.code() == "MOVED")?.split_once(' ')?;
    let (host, port) = address.rsplit_once(':')?;

    Some((host.to_owned(), port.parse().ok()?))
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
    if unit.may_lack_memory
        && let Some(refusal) = replies.iter().find(|reply| lacks_memory(reply))
    {
        return Ok(refusal.clone());
    }

    replies.into_iter().zip(&unit.commands).try_fold(Value::Nil, |_, (reply, command)| {
        // EXEC returns the errors of its commands inside its array.
        let items = reply.as_sequence().filter(|_| unit.commands.len() > 1).unwrap_or_default();
        let failed = items.iter().position(|item| matches!(item, Value::ServerError(_)));
        let command = failed.and_then(|index| unit.body().get(index)).unwrap_or(command);

        server.check(reply).map_err(|error| {
            let words = command.args_iter().take(2).filter_map(|arg| match arg {
                redis::Arg::Simple(word) => Some(String::from_utf8_lossy(word)),
                _ => None,
            });
            format!("{error} (at {:.100})", words.collect::<Vec<_>>().join(" "))
        })
    })
}

/// Whether `reply` is an OOM error, an EXECABORT because of one, or an EXEC's array with one.
fn lacks_memory(reply: &Value) -> bool {
    match reply {
        Value::Array(items) => items.iter().any(lacks_memory),
        Value::ServerError(error) if error.code() == "EXECABORT" => {
            error.details().is_some_and(|details| details.contains("OOM "))
        }
        Value::ServerError(error) => error.code() == "OOM",
        _ => false,
    }
}

/// Whether `reply` means that the command did not run, and can be retried on another node or later.
fn is_redirection(reply: &Value) -> bool {
    matches!(reply, Value::ServerError(error) if matches!(error.code(), "MOVED" | "CLUSTERDOWN"))
}

#[cfg(test)]
mod tests {
    use std::io::{self, Write};
    use std::net::TcpListener;
    use std::sync::Arc;

    use super::*;
    use crate::restore::words::words;

    /// Writes a string, a list in a transaction, and another string to a server that sends `replies`.
    /// Returns the result, and the names of the commands that the server has received.
    fn write_three_keys(replies: &[&str]) -> (Result<(), String>, String) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let no_tls = Arc::new(|| Err(io::ErrorKind::Unsupported.into()));
        let address = listener.local_addr().unwrap().to_string();
        let address = Address::parse(&address, None, no_tls).unwrap();

        let serve = || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut parser = redis::Parser::new();
            let mut replies = replies.iter();
            let mut names = Vec::new();

            while let Ok(request) = parser.parse_value(&mut stream) {
                let request: Vec<String> = redis::from_redis_value(request).unwrap();
                let reply = match request[0].as_str() {
                    "INFO" | "PING" => "+",
                    name => {
                        names.push(name.to_owned());
                        replies.next().unwrap_or(&"-ERR unexpected command")
                    }
                };
                write!(stream, "{reply}\r\n").unwrap();
            }
            names.join(" ")
        };

        let unit = |names: &[&str]| {
            let commands = names.iter().map(|name| words(&[name.as_bytes(), b"key"]));
            Unit::atomic(SlotId::new(0), commands.collect())
        };
        let units = vec![unit(&["SET"]), unit(&["RPUSH", "PEXPIREAT"]), unit(&["RESTORE"])];

        std::thread::scope(|scope| {
            let server = scope.spawn(serve);
            let result = Destination::connect(&address).unwrap().run_when_room(units);

            (result, server.join().unwrap())
        })
    }

    #[test]
    fn only_the_keys_that_lacked_memory_are_written_again() {
        let first = ["+OK", "+OK", "-OOM full", "+QUEUED", "-EXECABORT discarded", "-OOM full"];
        let second = ["+OK", "+QUEUED", "+QUEUED", "*2\r\n:1\r\n:1", "+OK"];

        let (result, commands) = write_three_keys(&[&first[..], &second].concat());

        assert_eq!(result, Ok(()));
        assert_eq!(commands, format!("SET{}", " MULTI RPUSH PEXPIREAT EXEC RESTORE".repeat(2)));
    }

    #[test]
    fn a_transaction_that_has_partly_run_is_not_repeated() {
        let replies = ["+OK", "+OK", "+QUEUED", "+QUEUED", "*2\r\n:1\r\n-OOM full", "+OK"];

        let (result, commands) = write_three_keys(&replies);

        assert!(result.is_err_and(|error| error.ends_with("OOM full (at PEXPIREAT key)")));
        assert_eq!(commands, "SET MULTI RPUSH PEXPIREAT EXEC RESTORE");
    }
}
