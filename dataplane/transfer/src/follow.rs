//! `corelane import --follow`: copies a server's keys as its replica, and then replays its writes.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use super::address::Address;
use super::connection::SILENCE_TIMEOUT;
use super::expiry_hold::ExpiryHold;
use super::flush_guard::FlushGuard;
use super::psync::{Link, PsyncError};
use super::replay::Replay;
use super::server::{Info, Server};
use super::source::read_rdb;
use super::target::Target;
use crate::LeftOut;
use crate::counts::keys as counted;
use crate::restore::words::{Words, is};

/// Maximum number of commands or transactions in one pipeline.
const BATCH_COMMANDS: usize = 1_024;
/// Interval of lag reports and offset acknowledgements.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_WAIT: Duration = Duration::from_millis(100);

/// Follows the source until SIGINT or SIGTERM, and then until all its writes so far are applied.
pub fn follow(
    address: &Address,
    target: &mut Target,
    left_out: &mut LeftOut,
) -> Result<(), String> {
    if address.db.is_some() || target.has_one_database() {
        return Err("--follow copies all databases; remove the number from the URL".into());
    }
    let mut server = Server::connect(address)?;
    if server.is_corelane()? {
        return Err(format!(
            "--follow needs a Redis or Valkey source, and {} is a Corelane node. To follow it, make this \
             cluster its standby with spec.cluster.standbyOf of the Keyspace, or import without --follow",
            address.name()
        ));
    }
    if server.is_in_cluster()? {
        eprintln!(
            "warning: {} is part of a cluster; run one import for each of its primaries",
            address.name()
        );
    }
    let guard = FlushGuard::new(target.destination());
    let (link, len) = Link::open(address).map_err(|error| link_error(address, error))?;
    let is_stopping = stop_flag().map_err(|error| format!("cannot handle signals: {error}"))?;
    let mut source = Source { address, server, link, is_stopping };
    let mut hold = ExpiryHold::default();
    let followed = source.copy_keys(len, target, &mut hold, left_out).and_then(|db| {
        source.repeat_writes(Replay::new(target.destination(), &mut hold, guard, db))
    });
    drop(source);
    let released = hold.release(target.destination().address()).map_err(|error| {
        format!("{error}\nimported keys lack their expiry times; empty the target and start again")
    });
    let offset = match (followed, released) {
        (Err(first), Err(second)) => return Err(format!("{first}\n{second}")),
        (followed, released) => released.and(followed)?,
    };
    report(&format!("all writes up to offset {offset} are applied"));
    Ok(())
}

fn link_error(address: &Address, error: PsyncError) -> String {
    format!("{}: {error}", address.name())
}

/// The server that the import replicates from.
struct Source<'a> {
    address: &'a Address,
    /// A second connection to the source, for INFO, which cannot be sent on the replication link.
    server: Server,
    link: Link,
    is_stopping: Arc<AtomicBool>,
}

impl Source<'_> {
    /// Copies the keys from the source's RDB file of `len` bytes to the target. Returns the
    /// database that is selected at the start of the following command stream, which has no initial
    /// SELECT if the source is itself a replica.
    fn copy_keys(
        &mut self,
        len: u64,
        target: &mut Target,
        hold: &mut ExpiryHold,
        left_out: &mut LeftOut,
    ) -> Result<u32, String> {
        let name = self.address.name();
        let db = read_rdb(self.link.file(), (&name, len), left_out, &mut |entries| {
            if self.is_stopping.load(Ordering::Relaxed) {
                return Err("interrupted before all keys were copied".into());
            }
            target.write(entries, Some(hold))
        })?
        .stream_db();
        left_out.result()?;
        target.load_libraries(&std::mem::take(&mut left_out.libraries))?;
        self.link.end_file().map_err(|error| link_error(self.address, error))?;
        let keys = counted(target.written);
        report(&format!(
            "{keys} copied; following {name}. Stop its writers, and then press Ctrl-C"
        ));
        Ok(db)
    }

    /// Applies the command stream until the import is stopped. Returns the offset reached.
    fn repeat_writes(&mut self, mut replay: Replay<'_>) -> Result<u64, String> {
        let address = self.address;
        let failed = |error| link_error(address, error);
        let (mut next_report, mut last_progress) = (Instant::now(), Instant::now());
        let (mut reported_lag, mut end) = (None, None);
        while end.is_none_or(|end| self.link.offset < end) {
            let (start, mut wait) = (self.link.offset, IDLE_WAIT);
            for _ in 0..BATCH_COMMANDS {
                if !self.link.has_command(std::mem::take(&mut wait)).map_err(failed)? {
                    break;
                }
                replay.add(read_unit(&mut self.link).map_err(failed)?)?;
            }
            replay.flush()?;
            if self.link.offset > start || reported_lag == Some(0) {
                last_progress = Instant::now();
            } else if last_progress.elapsed() > SILENCE_TIMEOUT {
                return Err(failed(PsyncError::Timeout));
            }
            let begins_to_stop = end.is_none() && self.is_stopping.load(Ordering::Relaxed);
            if begins_to_stop || Instant::now() >= next_report {
                next_report = Instant::now() + REPORT_INTERVAL;
                self.link.acknowledge().map_err(failed)?;
                replay.destination.detect_cluster()?;
                let info = self.replication_info()?;
                if begins_to_stop && info.field("master_link_status") == Some("down") {
                    return Err(failed(PsyncError::PrimaryDown));
                }
                let offset = info.number("master_repl_offset");
                end = end.or(begins_to_stop.then_some(offset));
                let lag = offset.saturating_sub(self.link.offset);
                if reported_lag.replace(lag) != Some(lag) {
                    report(&format!("lag: {lag} bytes"));
                }
            }
        }
        match replay.missing_keys {
            0 => Ok(self.link.offset),
            count => Err(format!(
                "{} had expired or been removed here when the source changed the expiry time",
                counted(count)
            )),
        }
    }

    /// Fetches `INFO replication` from the source. Reconnects once if the source has closed this
    /// connection, which carries no state.
    fn replication_info(&mut self) -> Result<Info, String> {
        let start = Instant::now();
        match self.server.info("replication") {
            Err(_) if start.elapsed() < SILENCE_TIMEOUT / 2 => {
                self.server = Server::connect(self.address)?;
                self.server.info("replication")
            }
            info => info,
        }
    }
}

/// Prints a progress line. Unlike `println!`, does not panic if the terminal or pipe has closed,
/// because the import must still restore the expiry times that it has postponed.
pub fn report(line: &str) {
    let _ = writeln!(io::stdout(), "{line}");
}

/// Whether the process was started with SIGHUP ignored, as by `nohup`.
fn ignores_hangup() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    mask.is_some_and(|mask| mask & (1 << (SIGHUP - 1)) != 0)
}

/// Returns a flag that is set by the first signal, or when the terminal closes. A second SIGINT or
/// SIGTERM ends the process.
fn stop_flag() -> io::Result<Arc<AtomicBool>> {
    let flag = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM] {
        signal_hook::flag::register_conditional_shutdown(signal, 1, flag.clone())?;
        signal_hook::flag::register(signal, flag.clone())?;
    }
    if !ignores_hangup() {
        signal_hook::flag::register(SIGHUP, flag.clone())?;
    }
    Ok(flag)
}

/// Reads one command, or all commands of one transaction, from the replication link.
fn read_unit(link: &mut Link) -> Result<Vec<Words>, PsyncError> {
    let first = link.command()?;
    if !is(&first, "MULTI") {
        return Ok(vec![first]);
    }
    let commands = std::iter::repeat_with(|| link.command());
    commands.take_while(|words| !words.as_ref().is_ok_and(|words| is(words, "EXEC"))).collect()
}
