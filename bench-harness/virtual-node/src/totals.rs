//! The counts and virtual times of a virtual node.

use shards::time::Nanos;

macro_rules! counts {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// Counts of events, over all shards. With [`crate::Timing::Fixed`] they repeat exactly.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct Counts {
            $($(#[$doc])* pub $name: u64,)*
        }

        impl Counts {
            fn since(&self, earlier: &Self) -> Self {
                Self { $($name: self.$name - earlier.$name,)* }
            }
        }
    };
}

counts! {
    /// Replies that the clients have received and checked.
    replies,
    /// Reads of keys that did not exist.
    misses,
    /// Allocations of the shards.
    allocations,
    /// Turns of the event loops.
    turns,
    /// Buffers that the shards have received.
    receives,
    /// Payloads that the shards have sent.
    sends,
    /// Other calls of the driver that need the kernel, such as pausing or submitting early.
    other_calls,
    /// Wake-ups that a shard has sent to a parked shard or to the journal thread, or the reverse.
    wake_ups,
    /// Batches that have returned to the shard that sent them.
    round_trips,
    /// Requests that were forwarded to another shard, and other messages between shards.
    messages,
    /// Writes of the journal thread.
    journal_writes,
    /// Frames that the limit service has sent to other nodes.
    link_frames,
}

impl Counts {
    /// The number of operations that a real driver would have asked of the kernel.
    pub fn driver_operations(&self) -> u64 {
        self.turns + self.receives + self.sends + self.other_calls + self.wake_ups
    }
}

/// The counts and virtual times of a node, since its start or for an interval.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Totals {
    /// The counts of events.
    pub counts: Counts,
    /// The virtual time that has passed.
    pub elapsed: Nanos,
    /// The CPU time of each shard.
    pub shard_cpu: Vec<Nanos>,
    /// The part of all shards' CPU time that was measured. The rest consists of the assumed costs.
    pub measured_cpu: Nanos,
    /// The CPU time of the journal thread.
    pub journal_cpu: Nanos,
    /// The time for which the journal thread has waited for the disk.
    pub journal_blocked: Nanos,
    /// The CPU time of the limit service.
    pub limits_cpu: Nanos,
}

impl Totals {
    /// The totals of the interval that began at `earlier`.
    pub fn since(&self, earlier: &Self) -> Self {
        let shards = self.shard_cpu.iter().zip(&earlier.shard_cpu);
        Self {
            counts: self.counts.since(&earlier.counts),
            elapsed: self.elapsed.since(earlier.elapsed),
            shard_cpu: shards.map(|(now, before)| now.since(*before)).collect(),
            measured_cpu: self.measured_cpu.since(earlier.measured_cpu),
            journal_cpu: self.journal_cpu.since(earlier.journal_cpu),
            journal_blocked: self.journal_blocked.since(earlier.journal_blocked),
            limits_cpu: self.limits_cpu.since(earlier.limits_cpu),
        }
    }
}
