//! Reads a server's resource usage: CPU time by thread, and Corelane's counters.

use std::collections::HashMap;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::time::Duration;

use shards::time::Nanos;

/// Loopback address of Corelane's admin port. A separate address lets it reuse the server's port
/// number.
pub(super) const ADMIN_IP: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(20);

/// CPU time of each living thread of a process, by thread ID.
pub(super) struct ThreadTimes(HashMap<std::ffi::OsString, u64>);

impl ThreadTimes {
    pub(super) fn read(pid: u32) -> Self {
        let tasks = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
        let times = tasks.filter_map(|task| {
            let fields = std::fs::read_to_string(task.path().join("schedstat")).ok()?;
            Some((task.file_name(), fields.split(' ').next()?.parse().ok()?))
        });
        Self(times.collect())
    }

    /// The CPU time that the busiest thread has used since `earlier`.
    pub(super) fn busiest_since(&self, earlier: &Self) -> Nanos {
        let used = |(id, now): (_, &u64)| now.saturating_sub(*earlier.0.get(id).unwrap_or(&0));
        Nanos(self.0.iter().map(used).max().unwrap_or(0))
    }
}

/// Counters of a Corelane node, over all shards.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Counters {
    /// Number of requests and other messages between shards.
    pub(super) messages: f64,
    /// Nanoseconds during which an operation held a lock on all hash slots; the maximum over all
    /// shards.
    pub(super) locked_ns: f64,
    pub(super) key_shards: f64,
}

impl Counters {
    /// Reads `/metrics` from the admin port.
    pub(super) fn scrape(port: u16) -> io::Result<Self> {
        let mut stream = TcpStream::connect((ADMIN_IP, port))?;
        stream.set_read_timeout(Some(SCRAPE_TIMEOUT))?;
        stream.write_all(b"GET /metrics HTTP/1.0\r\nHost: 127.0.0.1\r\n\r\n")?;
        let mut page = String::new();
        stream.read_to_string(&mut page)?;
        Self::parse(&page).ok_or_else(|| io::Error::other("/metrics lacks the shards' counters"))
    }

    fn parse(page: &str) -> Option<Self> {
        let fold = |name: &str, combine: fn(f64, f64) -> f64| {
            let samples = page.lines().filter_map(|line| line.strip_prefix(name));
            let samples = samples.filter(|rest| rest.starts_with(['{', ' ']));
            samples.filter_map(|rest| rest.rsplit(' ').next()?.parse().ok()).reduce(combine)
        };
        let sum = |name| fold(name, |a, b| a + b);
        Some(Self {
            // A node with one shard lacks these two.
            messages: ["corelane_mesh_requests_total", "corelane_mesh_messages_total"]
                .into_iter()
                .filter_map(sum)
                .sum(),
            locked_ns: fold("corelane_all_slots_locked_ns_total", f64::max)?,
            key_shards: sum("corelane_key_shards")?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_combined_over_shards() {
        let page = "# HELP corelane_key_shards 1 if\ncorelane_key_shards{shard=\"0\"} 1\n\
            corelane_key_shards{shard=\"1\"} 1\ncorelane_key_shards_other 9\n\
            corelane_mesh_requests_total{shard=\"0\"} 3\ncorelane_mesh_messages_total{shard=\"0\"} 4\n\
            corelane_all_slots_locked_ns_total{shard=\"0\"} 5\n\
            corelane_all_slots_locked_ns_total{shard=\"1\"} 6\n";
        let expected = Counters { messages: 7.0, locked_ns: 6.0, key_shards: 2.0 };
        assert_eq!(Counters::parse(page), Some(expected));
        assert_eq!(Counters::parse("HTTP/1.0 404 Not Found"), None);
    }

    #[test]
    fn the_busiest_thread_may_be_new() {
        let times = |all: &[(&str, u64)]| {
            ThreadTimes(all.iter().map(|(id, time)| (id.into(), *time)).collect())
        };
        let later = times(&[("1", 105), ("2", 7)]);
        assert_eq!(later.busiest_since(&times(&[("1", 100)])), Nanos(7));
    }
}
