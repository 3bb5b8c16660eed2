//! `corelane import --follow`: copies a server's keys as its replica, and then repeats its writes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use base::ids::SlotId;
use base::slot::slot_of;
use redis::Value;
use shards::command::{OwnedArgs, lookup, resolve};
use signal_hook::consts::{SIGINT, SIGTERM};

use super::address::Address;
use super::destination::{Destination, Unit};
use super::psync::{Link, PsyncError, Words};
use super::server::Server;
use super::source::read_rdb;
use super::target::Target;
use super::{LeftOut, counted};

/// Maximum number of commands in one pipeline.
const BATCH_COMMANDS: usize = 1_024;
/// Interval of lag reports and offset acknowledgements.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_WAIT: Duration = Duration::from_millis(100);

/// Follows the source until SIGINT or SIGTERM, and then until all its writes so far are applied.
pub(super) fn follow(
    address: &Address,
    target: &mut Target,
    left_out: &mut LeftOut,
) -> Result<(), String> {
    if address.db.is_some() || target.has_one_database() {
        return Err("--follow copies all databases; remove the number from the URL".into());
    }
    let failed = |error: PsyncError| format!("{}: {error}", address.name());
    let mut source = Server::connect(address)?;
    if source.is_in_cluster()? {
        eprintln!(
            "warning: {} is part of a cluster; run one import for each of its primaries",
            address.name()
        );
    }
    let (mut link, len) = Link::open(address).map_err(failed)?;
    read_rdb(link.file(), (&address.name(), len), left_out, &mut |entries| target.write(entries))?;
    left_out.result()?;
    target.load_libraries(&std::mem::take(&mut left_out.libraries))?;
    link.end_file().map_err(failed)?;
    let is_stopping = stop_flag().map_err(|error| format!("cannot handle signals: {error}"))?;
    println!(
        "{} copied; following {}. Stop its writers, and then press Ctrl-C",
        counted(target.written),
        address.name()
    );

    let mut replay = Replay {
        destination: target.destination(),
        units: Vec::new(),
        extensions: Vec::new(),
        missed_extensions: 0,
    };
    replay.destination.needs_order = true;
    replay.destination.select(0)?;
    let (mut next_report, mut shown, mut end) = (Instant::now(), None, None);
    while end.is_none_or(|end| link.offset < end) {
        let mut wait = IDLE_WAIT;
        while replay.units.len() < BATCH_COMMANDS
            && link.has_command(std::mem::take(&mut wait)).map_err(failed)?
        {
            replay.add(read_unit(&mut link).map_err(failed)?)?;
        }
        replay.flush()?;
        let begins_to_stop = end.is_none() && is_stopping.load(Ordering::Relaxed);
        if begins_to_stop || Instant::now() >= next_report {
            next_report = Instant::now() + REPORT_INTERVAL;
            link.acknowledge().map_err(failed)?;
            replay.destination.detect_cluster()?;
            let offset = source.info("replication")?.number("master_repl_offset");
            end = end.or(begins_to_stop.then_some(offset));
            let lag = offset.saturating_sub(link.offset);
            if shown.replace(lag) != Some(lag) {
                println!("lag: {lag} bytes");
            }
        }
    }
    println!("all writes up to offset {} are applied", link.offset);
    match replay.missed_extensions {
        0 => Ok(()),
        count => Err(format!(
            "{} expired here before the source's longer expiry time arrived",
            counted(count)
        )),
    }
}

/// Set by the first signal. A second one ends the process.
fn stop_flag() -> std::io::Result<Arc<AtomicBool>> {
    let flag = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM] {
        signal_hook::flag::register_conditional_shutdown(signal, 1, flag.clone())?;
        signal_hook::flag::register(signal, flag.clone())?;
    }
    Ok(flag)
}

fn is(words: &Words, name: &str) -> bool {
    words[0].eq_ignore_ascii_case(name.as_bytes())
}

/// One command, or the commands of a transaction.
fn read_unit(link: &mut Link) -> Result<Vec<Words>, PsyncError> {
    let first = link.command()?;
    if !is(&first, "MULTI") {
        return Ok(vec![first]);
    }
    let commands = std::iter::repeat_with(|| link.command());
    commands.take_while(|words| !words.as_ref().is_ok_and(|words| is(words, "EXEC"))).collect()
}

/// The slots of a command's keys.
fn slots(words: &Words) -> Vec<SlotId> {
    let owned = OwnedArgs::of(&words.iter().map(Vec::as_slice).collect::<Vec<_>>());
    let args = owned.as_args();
    let spec =
        lookup(&words[0]).map(|spec| resolve(spec, &args)).filter(|spec| spec.takes(words.len()));
    spec.into_iter().flat_map(|spec| spec.keys.of(&args)).map(|n| slot_of(&words[n])).collect()
}

/// The source's commands on their way to the destination.
struct Replay<'a> {
    destination: &'a mut Destination,
    units: Vec<Unit>,
    /// The indexes of units that change an expiry time. They had an effect on the source.
    extensions: Vec<usize>,
    missed_extensions: u64,
}

impl Replay<'_> {
    /// A cluster gets a transaction over several slots as single commands.
    fn add(&mut self, mut commands: Vec<Words>) -> Result<(), String> {
        let is_internal = |words: &Words| {
            is(words, "PING")
                || is(words, "REPLCONF")
                || is(words, "PUBLISH")
                    && words.get(1).is_some_and(|it| it == b"__sentinel__:hello")
        };
        commands.retain(|words| !is_internal(words));
        while commands.first().is_some_and(|words| is(words, "SELECT")) {
            self.select(&commands.remove(0))?;
        }
        let is_cluster = self.destination.is_cluster();
        let slot_lists: Vec<Vec<SlotId>> = commands
            .iter()
            .map(|words| if is_cluster { slots(words) } else { Vec::new() })
            .collect();
        let first = slot_lists.iter().flatten().next().copied();
        let has_one_slot = slot_lists
            .iter()
            .all(|slots| !slots.is_empty() && slots.iter().all(|slot| Some(*slot) == first));
        if commands.len() > 1 && (has_one_slot || !is_cluster) {
            let last_select = commands.iter().rfind(|words| is(words, "SELECT")).cloned();
            self.push(
                first,
                [vec![vec![b"MULTI".to_vec()]], commands, vec![vec![b"EXEC".to_vec()]]].concat(),
            );
            return last_select.map_or(Ok(()), |words| self.select(&words));
        }
        for (words, slots) in commands.into_iter().zip(slot_lists) {
            let step = if is(&words, "MSET") || is(&words, "MSETNX") { 2 } else { 1 };
            if is(&words, "SELECT") {
                self.select(&words)?;
            } else if slots.len() > 1
                && ["MSET", "MSETNX", "DEL", "UNLINK"].iter().any(|name| is(&words, name))
            {
                for (args, slot) in words[1..].chunks(step).zip(slots) {
                    self.push(Some(slot), vec![[&words[..1], args].concat()]);
                }
            } else {
                self.push(slots.first().copied(), vec![words]);
            }
        }
        Ok(())
    }

    fn push(&mut self, slot: Option<SlotId>, commands: Vec<Words>) {
        if is(&commands[0], "PEXPIREAT") || is(&commands[0], "PERSIST") {
            self.extensions.push(self.units.len());
        }
        // One server gets all units in one pipeline, and any one primary can publish.
        let is_anywhere = !self.destination.is_cluster() || is(&commands[0], "PUBLISH");
        let slot = slot.or(is_anywhere.then_some(SlotId::FIRST));
        let command = |words: &Words| {
            let mut command = redis::Cmd::new();
            words.iter().for_each(|word| _ = command.arg(&word[..]));
            command
        };
        self.units.push(Unit { slot, commands: commands.iter().map(command).collect() });
    }

    fn select(&mut self, words: &Words) -> Result<(), String> {
        self.flush()?;
        let db = words.get(1).and_then(|db| std::str::from_utf8(db).ok()?.parse().ok());
        self.destination.select(db.ok_or_else(|| PsyncError::Protocol.to_string())?)
    }

    fn flush(&mut self) -> Result<(), String> {
        let replies = self.destination.run(&std::mem::take(&mut self.units));
        let replies = replies
            .map_err(|error| format!("a command of the source cannot be applied: {error}"))?;
        self.missed_extensions +=
            self.extensions.drain(..).filter(|n| replies[*n] == Value::Int(0)).count() as u64;
        Ok(())
    }
}
