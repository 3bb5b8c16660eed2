//! The thread that writes `dbfilename` for SAVE, BGSAVE, the save points and the shutdown.
//!
//! It reads a point-in-time RDB file from its own node with SYNC, so clients are served meanwhile.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use atomic_file::AtomicFile;
use dataplane::publish::Publisher;
use dataplane::shard::{RunState, ShardHandle};
use driver::Waker;
use rustix::process::{Signal, getpid, kill_process};
use shards::command::{COMMANDS, CommandSpec, Flags, Renames, RequestPolicy};
use shards::settings::{DumpFile, Settings};
use store::persistence::Persistence;

use super::files::link_or_copy;
use super::stored_copies::StoredCopies;
use crate::node::random::random_hex;
use crate::node::startup::shard_threads::ShardThreads;
use crate::node::startup::storage::now;

/// Interval at which the save points are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Delay after a failed RDB save before the `save` rules can trigger another one, as in Redis.
const RETRY_DELAY: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Length of the random delimiter before and after the RDB file in the reply to SYNC.
const MARK_BYTES: usize = 40;
const PAUSE_WRITES: &str = "PAUSE 86400000 WRITE";
/// Maximum memory of the keys that a shutdown without save points writes for Redis. More would take
/// longer than supervisors expect of such a server.
const MAX_HANDED_BACK_BYTES: u64 = 1 << 30;

/// The names by which the node calls its own commands, in spite of `rename-command`.
#[derive(Clone, Debug)]
pub(super) struct OwnCommands {
    client: Vec<u8>,
    sync: Vec<u8>,
}

impl OwnCommands {
    pub(super) fn new(renames: &mut Renames) -> Result<Self, String> {
        let client = renames.internal_name("client", random_hex()?.as_bytes());
        Ok(Self { client, sync: renames.internal_name("sync", random_hex()?.as_bytes()) })
    }
}

struct DumpWriter {
    copies: StoredCopies,
    commands: OwnCommands,
    state: Arc<DumpFile>,
    /// The state of the data directory's snapshots, if it has any. Each save of the RDB file also
    /// takes a snapshot.
    snapshots: Option<Arc<Persistence>>,
    shards: Arc<[Arc<ShardHandle>]>,
    wakers: Vec<Waker>,
    settings: Publisher<Settings>,
    has_failed_at_exit: Arc<AtomicBool>,
}

/// Starts the thread. Returns a flag that it sets if the node exits after a failed save.
pub(super) fn start(
    copies: StoredCopies,
    commands: OwnCommands,
    state: Arc<DumpFile>,
    shards: &ShardThreads,
) -> io::Result<Arc<AtomicBool>> {
    state.saves_at_exit.store(true, Ordering::Release);
    state.dialect.get_or_init(|| copies.dialect());
    state.aof_guard.get_or_init(|| Box::new(copies.clone()));
    let (wakers, settings) = (shards.wakers.clone(), shards.settings.clone());
    let has_failed_at_exit = Arc::<AtomicBool>::default();
    let writer = DumpWriter {
        copies,
        commands,
        state,
        snapshots: shards.snapshots.clone(),
        shards: shards.handles.clone(),
        wakers,
        settings,
        has_failed_at_exit: has_failed_at_exit.clone(),
    };
    std::thread::Builder::new().name("storage-dump".into()).spawn(move || writer.run())?;
    Ok(has_failed_at_exit)
}

/// Starts the last save at shutdown: that of the RDB file if there are save points, as in Redis, or
/// else that of the append-only files. Returns whether it did, in which case the node exits after it.
pub(crate) fn save_before_exit(settings: &Settings) -> bool {
    let Some(server) = &settings.redis_server else { return false };
    let (state, has_save_points) = (&server.dump_file, !settings.save.is_empty());
    let saves =
        state.saves_at_exit.swap(false, Ordering::AcqRel) && (has_save_points || server.appendonly);
    if saves {
        tracing::info!("saving the keys before the exit");
        state.hands_back.store(!has_save_points, Ordering::Release);
        state.shuts_down.store(true, Ordering::Release);
        state.saves.ask();
    }
    saves
}

impl DumpWriter {
    fn run(&self) {
        let (saves, thread) = (&self.state.saves, std::thread::current());
        saves.wake_by(Box::new(move || thread.unpark()));
        let (mut saved_at, mut saved_writes) = (Instant::now(), 0);
        let (mut saved_flushes, mut maintenance) = (0, CopyMaintenance::default());
        loop {
            maintenance.run(&self.copies, self.is_appendonly());
            let (writes, flushes) = (self.calls(may_write), self.calls(|it| it.name == "flushall"));
            if self.state.shuts_down.load(Ordering::Acquire)
                || self.is_at_save_point(saved_at.elapsed(), writes - saved_writes)
                // As in Redis, the file must not keep what FLUSHALL has deleted.
                || flushes > saved_flushes && !self.settings.subscribe().get().save.is_empty()
            {
                saves.ask();
            }
            if !saves.is_requested() {
                std::thread::park_timeout(CHECK_INTERVAL);
                continue;
            }
            if self.state.hands_back.load(Ordering::Acquire) {
                return self.exit(self.hand_back_without_dump());
            }
            saves.begin(now());
            saved_flushes = flushes;
            let shuts_down = self.state.shuts_down.swap(false, Ordering::AcqRel);
            // A write that is acknowledged during the last save would be missing from the file.
            let paused = if shuts_down { self.call_client(PAUSE_WRITES) } else { Ok(()) };
            let saved = paused.and_then(|()| self.save());
            match &saved {
                Ok(()) => saved_writes = writes,
                Err(error) => {
                    tracing::error!("cannot write {}: {error}", self.copies.dump.path().display())
                }
            }
            if shuts_down && saved.is_ok() {
                self.state.saves_at_exit.store(false, Ordering::Release);
                if self.is_appendonly()
                    && let Err(error) = self.copies.hand_back(self.has_lost_journal(), |base| {
                        link_or_copy(self.copies.dump.path(), base)
                    })
                {
                    tracing::warn!("Redis cannot start from the append-only files: {error}");
                }
            }
            // A failed save cancels SHUTDOWN, but not a signal: the journal has all keys.
            let exits = shuts_down && !self.state.saves_at_exit.load(Ordering::Acquire);
            if shuts_down
                && !exits
                && let Err(error) = self.call_client("UNPAUSE")
            {
                tracing::error!("writes stay paused until CLIENT UNPAUSE: {error}");
            }
            // A backup script may copy the directory as soon as SAVE has replied.
            maintenance.run(&self.copies, self.is_appendonly());
            saves.end(saved.is_ok().then_some(0), now());
            saved_at = Instant::now();
            if exits {
                if saved.is_ok()
                    && let Err(error) = self.copies.record_final_dump()
                {
                    tracing::warn!("{error}");
                }
                self.has_failed_at_exit.store(saved.is_err(), Ordering::Release);
                return self.exit(saved.is_ok());
            }
        }
    }

    /// Writes all keys as append-only files for Redis, and returns whether it did.
    fn hand_back_without_dump(&self) -> bool {
        let used: u64 = self.shards.iter().map(|it| it.shard_stats.memory_used_bytes.get()).sum();
        if used > MAX_HANDED_BACK_BYTES {
            tracing::info!(
                "the keys are too many to save now; SHUTDOWN SAVE leaves files for Redis"
            );
            return false;
        }
        let write = |base: &Path| {
            self.call_client(PAUSE_WRITES)?;
            let new = AtomicFile::create(base, 0o666)?;
            self.export(new.file())?;
            new.commit().map(drop)
        };
        let warn =
            |error: &_| tracing::warn!("Redis cannot start from the append-only files: {error}");
        self.copies.hand_back(self.has_lost_journal(), write).inspect_err(warn).is_ok()
    }

    fn exit(&self, has_saved: bool) {
        if has_saved {
            // The pause could end during a drain, and the file would lack those writes.
            let shards = self.shards.iter().zip(&self.wakers);
            shards.for_each(|(shard, waker)| shard.order(RunState::Stop, waker));
        } else {
            let _ = kill_process(getpid(), Signal::TERM);
        }
    }

    /// Whether the journal lacks writes, after a full disk with `stop-writes-on-bgsave-error no`.
    fn has_lost_journal(&self) -> bool {
        self.snapshots.as_ref().is_some_and(|it| it.has_lost_journal())
    }

    fn is_appendonly(&self) -> bool {
        self.settings.subscribe().get().redis_server.as_ref().is_some_and(|it| it.appendonly)
    }

    /// Sends a command to this node, and returns the first line of its reply, and the rest.
    fn call(&self, name: &[u8], args: &str) -> io::Result<(String, impl BufRead + use<>)> {
        let mut socket = self.shards[0].connect_for_backup(&self.wakers[0])?;
        socket.write_all(format!("{} {args}\r\n", store::config_text::quoted(name)).as_bytes())?;
        let (mut reply, mut line) = (BufReader::with_capacity(1 << 20, socket), String::new());
        reply.read_line(&mut line)?;
        Ok((line.trim_end().into(), reply))
    }

    fn call_client(&self, args: &str) -> io::Result<()> {
        let (reply, _) = self.call(&self.commands.client, args)?;
        if reply == "+OK" { Ok(()) } else { Err(io::Error::other(reply)) }
    }

    /// The number of calls so far of the selected commands.
    fn calls(&self, is_selected: fn(&CommandSpec) -> bool) -> u64 {
        let specs = COMMANDS.iter().filter(|spec| is_selected(spec));
        specs
            .flat_map(|spec| self.shards.iter().map(move |it| it.shard_stats.calls.of(spec).get()))
            .sum()
    }

    fn is_at_save_point(&self, elapsed: Duration, writes: u64) -> bool {
        let settings = self.settings.subscribe();
        let numbers: Vec<u64> =
            settings.get().save.split(' ').filter_map(|it| it.parse().ok()).collect();
        let is_reached = |[seconds, changes]: &[u64; 2]| {
            elapsed.as_secs() >= *seconds && writes >= (*changes).max(1)
        };
        numbers.as_chunks().0.iter().any(is_reached)
            && (elapsed >= RETRY_DELAY || !self.state.saves.has_failed())
    }

    fn save(&self) -> io::Result<()> {
        let snapshot = self.snapshots.as_ref().and_then(|it| Some((it, it.ask()?)));
        let written = self.write_file();
        while snapshot.is_some_and(|(snapshots, number)| !snapshots.has_ended(number)) {
            std::thread::sleep(POLL_INTERVAL);
        }
        written
    }

    fn write_file(&self) -> io::Result<()> {
        let (dump, path) = (&self.copies.dump, self.copies.dump.path());
        let temporary = path.with_file_name(format!("temp-{}.rdb", std::process::id()));
        let new = AtomicFile::create_at(temporary.clone(), path, 0o666)?;
        self.export(new.file())?;
        dump.replace(new, &temporary)?;
        if self.has_lost_journal() { dump.disown() } else { Ok(()) }
    }

    fn export(&self, file: &File) -> io::Result<()> {
        let (line, reply) = self.call(&self.commands.sync, "")?;
        let mark = line.strip_prefix("$EOF:").ok_or_else(|| io::Error::other(&*line))?;
        copy(reply, mark, file)
    }
}

/// The work on the other copies of the keys that the server needs each second.
#[derive(Default)]
struct CopyMaintenance {
    /// The last value of `appendonly`, which CONFIG SET can change.
    appendonly: Option<bool>,
    has_failed: bool,
}

impl CopyMaintenance {
    fn run(&mut self, copies: &StoredCopies, appendonly: bool) {
        let result = match self.appendonly == Some(appendonly) {
            true => copies.update_inventory(),
            false => copies.take_over(appendonly).map(|()| self.appendonly = Some(appendonly)),
        };
        if let Some(error) = result.as_ref().err().filter(|_| !self.has_failed) {
            tracing::warn!("{error}");
        }
        self.has_failed = result.is_err();
    }
}

fn may_write(spec: &CommandSpec) -> bool {
    spec.flags.has(Flags::WRITE) || spec.request_policy == RequestPolicy::Script
}

/// Copies the reply to SYNC, which ends with `mark`.
fn copy(mut export: impl Read, mark: &str, mut file: &File) -> io::Result<()> {
    // The last bytes are held back, because they are the mark if the connection ends.
    let mut pending = Vec::new();
    while export.by_ref().take(1 << 20).read_to_end(&mut pending)? > 0 {
        let complete = pending.len().saturating_sub(MARK_BYTES);
        file.write_all(&pending[..complete])?;
        atomic_file::writeback::throttle(file, complete);
        pending.drain(..complete);
    }
    if pending != mark.as_bytes() {
        return Err(io::Error::other("the node has aborted the export"));
    }
    Ok(())
}
