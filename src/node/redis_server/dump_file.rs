//! The thread that writes `dbfilename` for SAVE, BGSAVE, the save points and the shutdown.
//!
//! It reads a point-in-time RDB file from its own node with SYNC, so clients are served meanwhile.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use atomic_file::AtomicFile;
use dataplane::driver::Waker;
use dataplane::publish::Publisher;
use dataplane::shard::{RunState, ShardHandle};
use rustix::process::{Signal, getpid, kill_process};
use shards::command::{COMMANDS, Flags, RequestPolicy};
use shards::persistence::Persistence;
use shards::settings::{DumpFile, Settings};

use super::originals;
use crate::node::startup::shard_threads::ShardThreads;
use crate::node::startup::storage::now;

/// Interval at which the save points are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Delay after a failed RDB save before the `save` rules can trigger another one, as in Redis.
const RETRY_DELAY: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Length of the random delimiter before and after the RDB file in the reply to SYNC.
const MARK_BYTES: usize = 40;

struct DumpWriter {
    path: PathBuf,
    state: Arc<DumpFile>,
    /// The state of the data directory's snapshots, if it has any. Each save of the RDB file also
    /// takes a snapshot.
    snapshots: Option<Arc<Persistence>>,
    shards: Arc<[Arc<ShardHandle>]>,
    wakers: Vec<Waker>,
    settings: Publisher<Settings>,
}

pub(super) fn start(
    path: PathBuf,
    state: Arc<DumpFile>,
    snapshots: Option<Arc<Persistence>>,
    shards: &ShardThreads,
) -> io::Result<()> {
    state.saves_at_exit.store(true, Ordering::Release);
    let (wakers, settings) = (shards.wakers.clone(), shards.settings.clone());
    let writer =
        DumpWriter { path, state, snapshots, shards: shards.handles.clone(), wakers, settings };
    std::thread::Builder::new().name("storage-dump".into()).spawn(move || writer.run()).map(drop)
}

/// Starts the final RDB save at shutdown, as Redis does if `save` rules are configured. Returns
/// whether a save was started, in which case the node exits after it.
pub(crate) fn save_before_exit(settings: &Settings) -> bool {
    let Some(server) = &settings.redis_server else { return false };
    let state = &server.dump_file;
    let saves = state.saves_at_exit.swap(false, Ordering::AcqRel) && !settings.save.is_empty();
    if saves {
        tracing::info!("saving the keys before the exit");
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
        loop {
            let writes = self.write_commands();
            if self.state.shuts_down.load(Ordering::Acquire)
                || self.is_at_save_point(saved_at.elapsed(), writes - saved_writes)
            {
                saves.ask();
            }
            if !saves.is_requested() {
                std::thread::park_timeout(CHECK_INTERVAL);
                continue;
            }
            saves.begin(now());
            let shuts_down = self.state.shuts_down.swap(false, Ordering::AcqRel);
            // A write that is acknowledged during the last save would be missing from the file.
            let paused = if shuts_down { self.call("CLIENT PAUSE 86400000 WRITE") } else { Ok(()) };
            let saved = paused.and_then(|()| self.save());
            match &saved {
                Ok(()) => saved_writes = writes,
                Err(error) => tracing::error!("cannot write {}: {error}", self.path.display()),
            }
            if shuts_down && saved.is_ok() {
                self.state.saves_at_exit.store(false, Ordering::Release);
            }
            // A failed save cancels SHUTDOWN, but not a signal: the journal has all keys.
            let exits = shuts_down && !self.state.saves_at_exit.load(Ordering::Acquire);
            if shuts_down
                && !exits
                && let Err(error) = self.call("CLIENT UNPAUSE")
            {
                tracing::error!("writes stay paused until CLIENT UNPAUSE: {error}");
            }
            saves.end(saved.is_ok().then_some(0), now());
            saved_at = Instant::now();
            if exits {
                return self.exit(saved.is_ok());
            }
        }
    }

    fn exit(&self, has_saved: bool) {
        if has_saved {
            // A drain would run the paused writes, which the file lacks.
            let shards = self.shards.iter().zip(&self.wakers);
            shards.for_each(|(shard, waker)| shard.order(RunState::Stop, waker));
        } else {
            let _ = kill_process(getpid(), Signal::TERM);
        }
    }

    /// Runs a command whose reply is `OK` on this node.
    fn call(&self, command: &str) -> io::Result<()> {
        let mut socket = self.shards[0].connect_for_backup(&self.wakers[0])?;
        socket.write_all(format!("{command}\r\n").as_bytes())?;
        let mut reply = String::new();
        BufReader::new(socket).read_line(&mut reply)?;
        if reply == "+OK\r\n" { Ok(()) } else { Err(io::Error::other(reply.trim_end())) }
    }

    /// The number of commands so far that may have changed keys.
    fn write_commands(&self) -> u64 {
        let writes = COMMANDS.iter().filter(|spec| {
            spec.flags.has(Flags::WRITE) || spec.request_policy == RequestPolicy::Script
        });
        writes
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
        let temporary = self.path.with_file_name(format!("temp-{}.rdb", std::process::id()));
        let new = AtomicFile::create_at(temporary, &self.path, 0o666)?;
        let mut socket = self.shards[0].connect_for_backup(&self.wakers[0])?;
        socket.write_all(b"*1\r\n$4\r\nSYNC\r\n")?;
        let (mut reply, mut head) = (BufReader::with_capacity(1 << 20, socket), String::new());
        reply.read_line(&mut head)?;
        let mark = head
            .trim_end()
            .strip_prefix("$EOF:")
            .ok_or_else(|| io::Error::other(head.trim_end()))?;
        // The last bytes are held back, because they are the mark if the connection ends.
        let mut pending = Vec::new();
        while reply.by_ref().take(1 << 20).read_to_end(&mut pending)? > 0 {
            let complete = pending.len().saturating_sub(MARK_BYTES);
            new.file().write_all(&pending[..complete])?;
            pending.drain(..complete);
        }
        if pending != mark.as_bytes() {
            return Err(io::Error::other("the node has aborted the export"));
        }
        if let Some(copy) = originals::keep(&self.path)? {
            tracing::info!("the previous {} stays as {}", self.path.display(), copy.display());
        }
        new.commit()?;
        originals::mark_known(&self.path);
        Ok(())
    }
}
