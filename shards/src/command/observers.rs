//! Reports commands and changed keys to MONITOR and CLIENT TRACKING.
//!
//! A command is reported by its client's shard, and a changed key by the shard that owns it. None
//! of this runs while no client uses these features ([`Shard::has_hooks`] is false).

#![forbid(unsafe_code)]

use std::collections::BTreeSet;
use std::io::Write;

use base::room::{self, Need};
use store::{ChangeKind, KeyChange};

use super::connection::client_filter::display_address;
use super::{
    Args, CommandError, CommandSpec, Context, Flags, RequestPolicy, Shard, resolve, select_of,
};
use crate::effects::Notice;
use crate::ids::{DbId, ShardId};
use crate::pubsub::Subscriber;
use crate::session::{ServerMode, Session};
use crate::slow_log::is_secret;
use crate::time::Now;
use crate::tracking::Tracker;

/// Maximum length of a MONITOR line, so that one large value does not exceed a monitor's output
/// limit.
const MAX_LINE_BYTES: usize = 1 << 20;
/// A line of this length is shown whole even if the node has no room.
const MIN_LINE_BYTES: usize = 4 << 10;
/// The copies of a line on its way to the monitors, each of which gets another.
const TRANSIT_COPIES: usize = 4;

/// The node's MONITOR and CLIENT TRACKING clients, as known to this shard.
#[derive(Debug, Default)]
pub struct Observers {
    /// The connections of this shard that have sent MONITOR.
    pub monitors: BTreeSet<u64>,
    /// Other shards with monitors.
    pub monitoring_shards: Vec<ShardId>,
    /// The number of monitors on other shards.
    pub remote_monitors: usize,
    /// Other shards with tracking clients.
    pub tracking_shards: Vec<ShardId>,
}

impl Observers {
    /// Whether any client of the node has sent MONITOR.
    pub fn has_monitors(&self) -> bool {
        !self.monitors.is_empty() || !self.monitoring_shards.is_empty()
    }

    /// The number of the node's clients that have sent MONITOR.
    pub(crate) fn monitor_count(&self) -> usize {
        self.monitors.len() + self.remote_monitors
    }
}

impl Shard {
    /// Whether any client of the node has enabled CLIENT TRACKING.
    pub(super) fn has_trackers(&self) -> bool {
        self.tracking.clients() > 0 || !self.observers.tracking_shards.is_empty()
    }

    /// Recomputes whether commands need ACL checks, MONITOR reporting or client tracking
    /// (`has_hooks`). Must be called after the ACL users or the monitoring or tracking clients have
    /// changed.
    pub fn update_hooks(&mut self) {
        self.has_hooks =
            self.users.are_in_use() || self.tracking.clients() > 0 || self.observers.has_monitors();
        self.store.note_changes(self.settings.notify.any() || self.has_trackers());
    }

    /// Tells the other shards that this shard's MONITOR or CLIENT TRACKING clients have changed.
    pub(super) fn publish_observers(&mut self) {
        self.stats.tracking_clients.set(self.tracking.clients() as u64);
        self.stats.monitors.set(self.observers.monitors.len() as u64);
        self.effects.notices.push(Notice::ObserversChanged);
        self.update_hooks();
    }

    /// Sends invalidation messages for changed keys to tracking clients. `writer` is the session
    /// whose command changed the keys.
    pub(super) fn invalidate(&mut self, changes: &[KeyChange], writer: Option<&Session>) {
        // The reads behind a routed write may have been remembered before it runs.
        let was_routed = writer.is_some_and(|session| session.is_remote);
        let writer = writer.and_then(|session| match session.is_remote {
            true => session.stands_for.map(|(shard, connection)| Subscriber { shard, connection }),
            false => Some(Subscriber { shard: self.id, connection: session.connection }),
        });
        for change in changes
            .iter()
            .filter(|change| !matches!(change.what, ChangeKind::Created | ChangeKind::Emptied))
        {
            let is_automatic = matches!(
                change.what,
                ChangeKind::Expired | ChangeKind::PartsExpired | ChangeKind::Evicted
            );
            let writer = writer.filter(|_| !is_automatic);
            let own =
                writer.filter(|writer| writer.shard == self.id).map(|writer| writer.connection);
            if was_routed {
                self.tracking.key_changed_late(&change.key, own, &mut self.effects.notices);
            } else {
                self.tracking.key_changed(&change.key, own, &mut self.effects.notices);
            }
            if !self.observers.tracking_shards.is_empty() {
                self.effects.notices.push(Notice::KeyChanged(change.key.as_ref().into(), writer));
            }
        }
    }

    /// Sends tracking clients an invalidation of all keys after FLUSHDB or FLUSHALL. Also notifies
    /// the other shards if they do not run the command themselves, as when it came through one
    /// shard's Redis Cluster port.
    pub(super) fn invalidate_all(&mut self, session: &Session) {
        self.tracking.flushed(&mut self.effects.notices);
        // Shards without keys never run the command.
        let misses_shards =
            session.mode == ServerMode::Cluster || self.id.0 == 0 && !self.partition.is_spread();
        if misses_shards && !self.observers.tracking_shards.is_empty() {
            self.effects.notices.push(Notice::Flushed);
        }
    }

    /// Adds a key to the tracking table.
    pub(super) fn track(&mut self, connection: u64, key: &[u8]) {
        self.tracking.remember(connection, key);
        self.tracking.shrink(self.settings.tracking_table_max_keys, &mut self.effects.notices);
    }

    /// Sends a line to all monitors. `command` comes from [`quote_command`].
    pub(super) fn feed_monitors(&mut self, db: DbId, source: &str, command: &[u8], now: Now) {
        let (seconds, micros) = (now.wall_us / 1_000_000, now.wall_us % 1_000_000);
        let head = format!("+{seconds}.{micros:06} [{} {source}]", db.0);
        self.effects
            .notices
            .push(Notice::Monitor([head.as_bytes(), command, b"\r\n"].concat().into()));
    }
}

/// The keys that a tracking client may cache after this command.
pub(crate) fn cacheable_keys<'a>(
    spec: &CommandSpec,
    args: &Args<'a>,
) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    let (args, is_script) = (*args, spec.request_policy == RequestPolicy::Script);
    let keys = (spec.flags.has(Flags::READONLY) && !is_script).then(|| spec.keys.of(&args));
    keys.into_iter().flatten().map(move |n| args.at(n))
}

/// The length of a line for which the node has room, with a copy for each of the `monitors`.
fn max_line_bytes(args: &Args<'_>, monitors: usize) -> usize {
    // An escaped byte takes up to four, and each argument has a space and two quotes.
    let quoted_bytes: usize = args.from(0).map(|arg| 4 * arg.len() + 3).sum();
    if quoted_bytes <= MIN_LINE_BYTES {
        return MAX_LINE_BYTES;
    }

    (room::left(Need::Buffer) / (TRANSIT_COPIES + monitors)).clamp(MIN_LINE_BYTES, MAX_LINE_BYTES)
}

/// A command as MONITOR shows it to this number of `monitors`; `None` if it is hidden.
pub(crate) fn quote_command(
    spec: &CommandSpec,
    args: &Args<'_>,
    monitors: usize,
) -> Option<Vec<u8>> {
    if spec.flags.has(Flags::ADMIN) {
        return None;
    }

    let max_bytes = max_line_bytes(args, monitors);
    let mut line = Vec::new();
    for n in 0..args.len() {
        let arg = if is_secret(spec, args, n) { b"(redacted)" } else { args.at(n) };
        line.extend_from_slice(b" \"");
        for byte in arg {
            match byte {
                _ if line.len() >= max_bytes => break,
                b'\\' | b'"' | b'\n' | b'\r' | b'\t' => line.extend(byte.escape_ascii()),
                0x07 => line.extend_from_slice(b"\\a"),
                0x08 => line.extend_from_slice(b"\\b"),
                b' '..=b'~' => line.push(*byte),
                _ => _ = write!(line, "\\x{byte:02x}"),
            }
        }
        line.push(b'"');
        if line.len() > max_bytes {
            line.extend_from_slice(b" \"(truncated)\"");
            break;
        }
    }
    Some(line)
}

/// Sends a client's command to the MONITOR clients.
pub(super) fn show(
    shard: &mut Shard,
    session: &Session,
    spec: &CommandSpec,
    args: &Args<'_>,
    now: Now,
) {
    if shard.observers.has_monitors()
        && let Some(command) = quote_command(spec, args, shard.observers.monitor_count())
    {
        let source = match &session.labels().unix_socket {
            Some(path) => format!("unix:{path}"),
            None => display_address(None, session.peer),
        };
        shard.feed_monitors(session.db, &source, &command, now);
    }
}

/// Tracks the keys that a client's command reads.
pub(super) fn track_reads(
    shard: &mut Shard,
    session: &Session,
    spec: &CommandSpec,
    args: &Args<'_>,
) {
    if shard.tracking.get(session.connection).is_some_and(Tracker::tracks_reads) {
        cacheable_keys(spec, args).for_each(|key| shard.track(session.connection, key));
    }
}

/// Clears the client's CLIENT CACHING flag after a command. The flag applies only to the next
/// command other than CLIENT, or to a whole transaction.
pub(super) fn end_command(shard: &mut Shard, session: &Session, spec: &CommandSpec) {
    let is_within_transaction = session.transaction.is_some() && spec.name != "exec";
    if let Some(tracker) = shard.tracking.get_mut(session.connection) {
        tracker.has_caching_flag &= is_within_transaction || spec.parent() == Some("client");
    }
}

/// Reports a command to MONITOR and client tracking before it is sent to other shards, or waits for
/// a lock.
#[cold]
pub fn observe_routed(
    shard: &mut Shard,
    session: &mut Session,
    spec: &'static CommandSpec,
    args: &Args<'_>,
    now: Now,
) {
    let (spec, db) = (resolve(spec, args), session.db);
    if let Some(transaction) = session.transaction.take_if(|_| spec.name == "exec") {
        for (spec, args) in &transaction.queue {
            let args = args.as_args();
            session.db = select_of(spec, &args, shard.store.databases()).unwrap_or(session.db);
            if let Some(tracker) = shard.tracking.get_mut(session.connection) {
                // The queued command itself only runs after the reads that follow it.
                tracker.has_caching_flag |= spec.name == "client|caching";
            }
            show(shard, session, spec, &args, now);
            track_reads(shard, session, spec, &args);
        }
        session.transaction = Some(transaction);
    }
    show(shard, session, spec, args, now);
    session.db = db;
    track_reads(shard, session, spec, args);
    end_command(shard, session, spec);
}

/// Ends a client's MONITOR and tracking, for RESET or because it has disconnected.
pub(super) fn stop_observing(shard: &mut Shard, session: &mut Session) {
    if std::mem::take(&mut session.is_monitor) || shard.tracking.get(session.connection).is_some() {
        shard.observers.monitors.remove(&session.connection);
        shard.tracking.disable(session.connection);
        session.prefix_bytes = 0;
        shard.publish_observers();
    }
}

pub(super) fn monitor(c: &mut Context<'_>) -> Result<(), CommandError> {
    if c.in_exec {
        return Err(CommandError::Text("ERR MONITOR isn't allowed for DENY BLOCKING client"));
    }
    if !std::mem::replace(&mut c.session.is_monitor, true) {
        c.shard.observers.monitors.insert(c.session.connection);
        c.shard.publish_observers();
        c.reply.ok();
    }
    Ok(())
}
