//! Implements `NodeApi`, through which commands access other clients, settings and statistics.

#![forbid(unsafe_code)]

use std::io::Read;
use std::path::Path;
use std::sync::Arc;

use driver::Driver;
use driver::telemetry::LoopStats;
use shards::command::{ClientTotals, CommandError, ConnStats, NodeApi, NodeInfo, Traffic};
use shards::quota;
use shards::session::Session;
use shards::settings::Settings;
use shards::time::Nanos;
use store::stats::ShardStats;

use crate::publish::{Publisher, UpdateError};
use crate::resp_server::client_table::ClientTable;
use crate::resp_server::conn::Conn;
use crate::shard::{NewAddresses, ShardClock};

/// The log target of this module, which log filters and JSON logs depend on.
const LOG_TARGET: &str = "dataplane::resp_server::node_view";

/// The node-wide state that commands can access, except for connections.
pub(in crate::resp_server) struct Node {
    node_info: NodeInfo,
    settings: Publisher<Settings>,
    new_addresses: Arc<NewAddresses>,
    stats: Arc<LoopStats>,
    clock: Arc<ShardClock>,
    shards: Vec<Arc<ShardStats>>,
}

/// A Redis command's view of the node: its settings, statistics and other clients. The calling
/// connection is not in `conns`, because it is taken out of the table while its command runs.
pub(in crate::resp_server) struct NodeView<'a, D> {
    node: &'a Node,
    conns: &'a ClientTable,
    pub(in crate::resp_server) driver: &'a D,
    pub(super) own: ConnStats,
    /// The total time of the pauses before the view was created.
    paused_before: Nanos,
}

impl Node {
    pub(in crate::resp_server) fn new(
        node_info: NodeInfo,
        (settings, new_addresses): (Publisher<Settings>, Arc<NewAddresses>),
        stats: Arc<LoopStats>,
        clock: Arc<ShardClock>,
        shards: Vec<Arc<ShardStats>>,
    ) -> Self {
        Self { node_info, settings, new_addresses, stats, clock, shards }
    }

    /// Creates the view for a command. `own` holds the calling connection's statistics.
    #[inline]
    pub(in crate::resp_server) fn view<'a, D>(
        &'a self,
        conns: &'a ClientTable,
        driver: &'a D,
        own: ConnStats,
    ) -> NodeView<'a, D> {
        NodeView { node: self, conns, driver, own, paused_before: quota::paused() }
    }
}

pub(in crate::resp_server) fn traffic(conn: &Conn, driver: &impl Driver) -> ConnStats {
    ConnStats {
        unread: conn.input.buffered(),
        unsent: conn.pending_output(),
        unsent_large_values: conn.pending_large_values(),
        blocked_bytes: conn.blocked_memory(),
        received: conn.received,
        sent: conn.sent,
        descriptor: driver.raw_fd(conn.key).unwrap_or(-1),
        blocked: conn.waits_at().is_some(),
        postponed: conn.postponed,
    }
}

impl<D: Driver> NodeApi for NodeView<'_, D> {
    fn info(&self) -> &NodeInfo {
        &self.node.node_info
    }

    fn each_client(&self, visit: &mut dyn FnMut(&Session, ConnStats)) {
        for conn in self.conns.iter().filter(|conn| conn.closing.is_none()) {
            visit(&conn.session, traffic(conn, self.driver));
        }
    }

    fn client_totals(&self) -> ClientTotals {
        self.conns.totals(|totals, conn| {
            if conn.closing.is_none() {
                totals.add(&conn.session, traffic(conn, self.driver));
            }
        })
    }

    fn own_stats(&self) -> ConnStats {
        self.own
    }

    fn change_settings(
        &mut self,
        change: &mut dyn FnMut(&Settings) -> Result<Settings, CommandError>,
    ) -> Result<Settings, CommandError> {
        let (mut created, mut opened) = (None, Vec::new());
        let changed = self.node.settings.update(|old| {
            let new = change(old)?;
            if new.bind != old.bind {
                opened = self.node.new_addresses.open(&new).map_err(|reason| {
                    let text = "ERR CONFIG SET failed (possibly related to argument 'bind')";
                    CommandError::Other(format!("{text} - {reason}"))
                })?;
            }
            created = Some(new.clone());
            Ok(new)
        });
        if changed.is_err() {
            self.node.new_addresses.close(&opened);
        }
        match (changed, created) {
            (Ok(_), Some(created)) => Ok(created),
            (Err(UpdateError::Change(error)), _) => Err(error),
            _ => Err(CommandError::Text(
                "ERR CONFIG SET failed - earlier changes have not reached all shards; try again",
            )),
        }
    }

    fn connections_accepted(&self) -> u64 {
        self.node.stats.accepted_connections.get()
    }

    fn connections_refused(&self) -> u64 {
        self.node.stats.refused_clients.get() + self.node.stats.refused_descriptors.get()
    }

    fn resident_bytes(&self) -> u64 {
        resident_bytes()
    }

    /// The clock stands still in pauses, so that SLOWLOG and the limits of scripts do not count them.
    fn monotonic(&self) -> Nanos {
        let now = self.driver.monotonic();
        self.node.clock.record(now);

        now.since(quota::paused().since(self.paused_before))
    }

    fn wall_clock_us(&self) -> u64 {
        self.driver.now().wall_us
    }

    fn shard_stats(&self) -> &[Arc<ShardStats>] {
        &self.node.shards
    }

    fn cpu_seconds(&self) -> [f64; 2] {
        cpu_seconds()
    }

    fn secure_random(&self, len: usize) -> Option<Vec<u8>> {
        let mut bytes = vec![0; len];
        std::fs::File::open("/dev/urandom").ok()?.read_exact(&mut bytes).ok()?;
        Some(bytes)
    }

    fn shut_down(&mut self) {
        let own = rustix::process::getpid();
        if let Err(error) = rustix::process::kill_process(own, rustix::process::Signal::TERM) {
            tracing::error!(target: LOG_TARGET, %error, "SHUTDOWN cannot end the node");
        }
    }

    fn file_bytes(&self, path: &Path) -> Option<u64> {
        path.metadata().ok().map(|file| file.len())
    }

    fn read_file(&self, path: &Path) -> std::io::Result<Vec<u8>> {
        storage::text_file::read(path)
    }

    fn replace_file(&self, path: &Path, content: &[u8]) -> std::io::Result<()> {
        storage::text_file::replace(path, content)
    }

    fn system_memory(&self) -> u64 {
        let text = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
        let kib = text.split_whitespace().nth(1).and_then(|n| n.parse::<u64>().ok());
        kib.unwrap_or(0) << 10
    }

    fn traffic(&self) -> Traffic {
        let stats = &self.node.stats;
        Traffic {
            received: stats.received_bytes.get(),
            sent: stats.sent_bytes.get(),
            receives: stats.receives.get(),
            sends: stats.sends.get(),
            busy: Nanos(stats.busy_ns.get()),
            closed_input: stats.closed_query.get(),
            closed_output: stats.closed_output.get(),
            evicted: stats.closed_evicted.get(),
        }
    }
}

/// System and user CPU time of the process, or zeros if /proc is unavailable.
fn cpu_seconds() -> [f64; 2] {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // The name of the program, in parentheses, can have spaces.
    let fields = stat.rsplit_once(')').map_or("", |(_, fields)| fields);
    let ticks = |n| fields.split_whitespace().nth(n).and_then(|n: &str| n.parse::<f64>().ok());
    let seconds = |n| ticks(n).unwrap_or(0.0) / rustix::param::clock_ticks_per_second() as f64;
    [seconds(12), seconds(11)]
}

/// Resident memory of the process, or 0 if /proc is unavailable.
fn resident_bytes() -> u64 {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let pages: u64 = statm.split(' ').nth(1).and_then(|n| n.parse().ok()).unwrap_or(0);
    pages * rustix::param::page_size() as u64
}
