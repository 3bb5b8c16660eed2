//! Measures one server with many keys of 16 bytes and values of 64 bytes.

use std::time::{Duration, Instant};

use super::connection::{Connection, key};
use super::probe::{with_get_latency, with_longest_pause};
use super::server::{Layout, Server};
use super::{LargeError, Machine, Part, Result, Subject, Table, check_keys, expiry, wait_until};
use crate::clients::redis::request;

const IDLE_TIME: Duration = Duration::from_secs(4);
/// How long a server gets to free its buffers before its memory is read.
const SETTLE_TIME: Duration = Duration::from_secs(3);
const MAX_EVICTING_WRITES: u64 = 1_000_000;

/// One run with one server.
struct Run<'a> {
    server: Server<'a>,
    keys: u64,
    table: &'a mut Table,
}

/// Fills a server with `keys` keys, and adds all results but the `skipped` ones to the table.
pub(crate) fn measure_node(
    (subject, machine): (&Subject, &Machine),
    keys: u64,
    skipped: &[Part],
    table: &mut Table,
) -> Result<()> {
    let has = |part| !skipped.contains(&part);
    let upgrades = has(Part::Upgrade) && subject.is_corelane;
    if upgrades {
        let mut server = Server::new(subject, machine)?;
        server.start(Layout::Shards(2))?;
        Run { server, keys: 0, table }.upgrade("pause in an upgrade, without keys")?;
    }
    let mut run = Run { server: Server::new(subject, machine)?, keys, table };
    run.fill()?;
    if has(Part::Scan) {
        run.scan()?;
    }
    run.snapshot()?;
    if subject.is_corelane {
        run.restart("restart, two shards", Layout::Shards(2))?;
    }
    if upgrades {
        run.upgrade("pause in an upgrade")?;
    }
    run.restart("restart, one thread", Layout::Pinned)?;
    if has(Part::Expiry) {
        run.expiry("delay of an expiry, p99")?;
    }
    if has(Part::LongTtls) {
        let expire = |out: &mut _, number| request(out, &[b"EXPIRE", &key(number), b"864000"]);
        run.server.connect()?.pipeline(0..keys, expire)?;
        run.expiry("the same if all keys have long TTLs")?;
    }
    if has(Part::Eviction) {
        run.eviction()?;
    }
    if has(Part::Flush) {
        run.flush()?;
    }
    Ok(())
}

/// Waits until a field of INFO is 0.
fn wait_for_zero(connection: &mut Connection, field: &'static str) -> Result<Duration> {
    wait_until(field, || Ok(connection.info(field)?.number()? == 0))
}

/// Waits for the end of a snapshot, which Corelane also starts by itself.
pub(super) fn wait_for_snapshot(connection: &mut Connection) -> Result<Duration> {
    wait_for_zero(connection, "rdb_bgsave_in_progress")
}

impl Run<'_> {
    fn fill(&mut self) -> Result<()> {
        let (port, keys) = (self.server.port, self.keys);
        self.server.start(Layout::Pinned)?;
        let (mut connection, empty_bytes) = (self.server.connect()?, self.server.resident_bytes()?);
        let idle = || {
            std::thread::sleep(IDLE_TIME);
            Ok(())
        };
        self.table.add_millis("GET p99.99, idle", with_get_latency(port, keys, idle)?.1);
        let (took, latency) = with_get_latency(port, keys, || {
            let started = Instant::now();
            connection.fill(0..keys).map(|()| started.elapsed())
        })?;
        check_keys("the fill", keys, connection.call("DBSIZE")?.number()?)?;
        self.table.add_millis("GET p99.99 during growth", latency);
        self.table.add_per_key("fill", took, keys);
        std::thread::sleep(SETTLE_TIME);
        wait_for_snapshot(&mut connection)?;
        let bytes = (self.server.resident_bytes()? - empty_bytes) / keys as f64;
        self.table.add("resident bytes a key", format!("{bytes:.1}"));
        Ok(())
    }

    fn scan(&mut self) -> Result<()> {
        let (mut connection, started) = (self.server.connect()?, Instant::now());
        let (mut cursor, mut found) = (0, 0);
        loop {
            let reply = connection.call(&format!("SCAN {cursor} COUNT 1000"))?;
            let [next, keys] = reply.items() else {
                return Err(LargeError::Reply(format!("{reply:?} to SCAN")));
            };
            (cursor, found) = (next.number()?, found + keys.items().len() as u64);
            if cursor == 0 {
                break;
            }
        }
        // SCAN may repeat keys.
        check_keys("SCAN", self.keys, found.min(self.keys))?;
        self.table.add_per_key("SCAN", started.elapsed(), self.keys);
        Ok(())
    }

    fn snapshot(&mut self) -> Result<()> {
        let mut connection = self.server.connect()?;
        wait_for_snapshot(&mut connection)?;
        let (took, latency) = with_get_latency(self.server.port, self.keys, || {
            let started = Instant::now();
            connection.call("BGSAVE")?;
            wait_for_snapshot(&mut connection).map(|_| started.elapsed())
        })?;
        if connection.info("rdb_last_bgsave_status")?.text() != "ok" {
            return Err(LargeError::Process("the snapshot has failed; is the disk full?".into()));
        }
        self.table.add_per_key("snapshot", took, self.keys);
        self.table.add_millis("GET p99.99 during a snapshot", latency);
        Ok(())
    }

    fn restart(&mut self, title: &str, layout: Layout) -> Result<()> {
        self.server.connect().and_then(|mut it| wait_for_snapshot(&mut it))?;
        self.server.kill()?;
        let took = self.server.start(layout)?;
        let [user, kernel] = self.server.cpu_times()?.map(|it| it.as_secs_f64());
        let mut connection = self.server.connect()?;
        // The counter of an upgrade may have been deleted in the last second before the kill.
        connection.call("DEL counter")?;
        check_keys("the restart", self.keys, connection.call("DBSIZE")?.number()?)?;
        self.table.add_per_key(title, took, self.keys);
        let cpu_times = format!("{user:.2} s, {kernel:.2} s");
        self.table.add(&format!("{title}: CPU time in user space and kernel"), cpu_times);
        Ok(())
    }

    fn upgrade(&mut self, title: &str) -> Result<()> {
        let (output, pause) = with_longest_pause(self.server.port, || self.server.upgrade())?;
        check_keys("the upgrade", self.keys, self.server.connect()?.call("DBSIZE")?.number()?)?;
        output.lines().filter(|line| line.starts_with("note")).for_each(|line| errln!("  {line}"));
        self.table.add_millis(title, pause);
        Ok(())
    }

    fn expiry(&mut self, title: &str) -> Result<()> {
        match expiry::delay(self.server.port)? {
            Some(delay) => self.table.add_millis(title, delay),
            None => self.table.add(title, "over 5 s".into()),
        }
        Ok(())
    }

    fn eviction(&mut self) -> Result<()> {
        let (mut connection, writes) = (self.server.connect()?, self.keys.min(MAX_EVICTING_WRITES));
        let used = connection.info("used_memory")?.number()?;
        connection.call(&format!("CONFIG SET maxmemory-policy allkeys-lru maxmemory {used}"))?;
        let started = Instant::now();
        connection.fill(self.keys..self.keys + writes)?;
        self.table.add_per_key("SET at maxmemory, allkeys-lru", started.elapsed(), writes);
        let evicted = connection.info("evicted_keys")?.number()?;
        self.table
            .add("evicted keys for each SET", format!("{:.2}", evicted as f64 / writes as f64));
        connection.call("CONFIG SET maxmemory 0").map(drop)
    }

    fn flush(&mut self) -> Result<()> {
        let mut connection = self.server.connect()?;
        wait_for_snapshot(&mut connection)?;
        let (took, latency) = with_get_latency(self.server.port, self.keys, || {
            connection.call("FLUSHALL ASYNC")?;
            wait_for_zero(&mut connection, "lazyfree_pending_objects")
        })?;
        self.table.add_per_key("FLUSHALL ASYNC, until the memory is free", took, self.keys);
        self.table.add_millis("GET p99.99 during FLUSHALL ASYNC", latency);
        Ok(())
    }
}
