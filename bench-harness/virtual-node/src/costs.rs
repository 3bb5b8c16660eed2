//! The stated costs of work that the simulation does not execute: the kernel's, the disk's and that
//! of moving memory between cores.

use dataplane::shard::links::Delivery;
use shards::time::Nanos;

const CACHE_LINE_BYTES: usize = 64;
/// Cache lines of a batch apart from its contents: the ring's slot, and the batch's header.
const LINES_PER_BATCH: usize = 2;
/// Cache lines of the flag that announces a batch or a part: the sender and the receiver both write it.
const LINES_PER_FLAG: usize = 2;
/// Cache lines of an entry's part apart from its contents: the log's head, the entry's stamp, the
/// ring's slot and its ticket.
const LINES_PER_PART: usize = 4;
/// Cache lines that an append takes from other cores: the log's head, its clock and two stamps.
const LINES_PER_APPEND: usize = 4;
/// Cache lines of a message between shards, with the heap memory that it points to. An estimate.
const LINES_PER_MESSAGE: usize = 8;

/// Costs in virtual time. The defaults describe a virtual machine with io_uring and loopback TCP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Costs {
    /// The system call of a turn.
    pub turn: Nanos,
    /// One receive.
    pub receive: Nanos,
    /// One send.
    pub send: Nanos,
    /// Time from a wake-up until the sleeping thread runs.
    pub wake_latency: Nanos,
    /// CPU time of a wake-up, for each of the two threads.
    pub wake: Nanos,
    /// Reading a cache line that another core has written.
    pub cache_line: Nanos,
    /// Time from a send until the peer's response arrives. Peers cost nothing else.
    pub network: Nanos,
    /// One write to the disk, apart from its bytes.
    pub disk_write: Nanos,
    /// One KiB that is written to the disk.
    pub disk_kib: Nanos,
    /// One sync of a file.
    pub disk_sync: Nanos,
}

impl Default for Costs {
    fn default() -> Self {
        Self {
            turn: Nanos(300),
            receive: Nanos(700),
            send: Nanos(5_000),
            wake_latency: Nanos(16_000),
            wake: Nanos(5_500),
            cache_line: Nanos(100),
            network: Nanos(20_000),
            disk_write: Nanos(50_000),
            disk_kib: Nanos(280),
            disk_sync: Nanos(80_000),
        }
    }
}

impl Costs {
    /// Each cost with its name on the command line.
    pub fn by_name(&mut self) -> [(&'static str, &mut Nanos); 10] {
        [
            ("turn", &mut self.turn),
            ("receive", &mut self.receive),
            ("send", &mut self.send),
            ("wake-latency", &mut self.wake_latency),
            ("wake", &mut self.wake),
            ("cache-line", &mut self.cache_line),
            ("network", &mut self.network),
            ("disk-write", &mut self.disk_write),
            ("disk-kib", &mut self.disk_kib),
            ("disk-sync", &mut self.disk_sync),
        ]
    }

    /// The cost of reading a batch or a part of an entry from another shard.
    pub(crate) fn of_delivery(&self, delivery: &Delivery) -> Nanos {
        let lines = if delivery.is_logged { LINES_PER_PART } else { LINES_PER_BATCH }
            + LINES_PER_FLAG
            + delivery.bytes.div_ceil(CACHE_LINE_BYTES)
            + delivery.messages * LINES_PER_MESSAGE;
        Nanos(lines as u64 * self.cache_line.0)
    }

    /// The cost of moving the frames of rate limits between the limit service and the shards.
    pub(crate) fn of_mail(&self, bytes: usize) -> Nanos {
        Nanos((LINES_PER_BATCH + bytes.div_ceil(CACHE_LINE_BYTES)) as u64 * self.cache_line.0)
    }

    /// The cost of appending an entry to the log.
    pub(crate) fn of_append(&self) -> Nanos {
        Nanos(LINES_PER_APPEND as u64 * self.cache_line.0)
    }
}
