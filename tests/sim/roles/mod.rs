//! Client workloads, each of which checks its own invariant.

mod atomic;
mod bank;
mod blobs;
mod cached_copies;
mod command_time;
mod expiry;
mod interrupted_writes;
mod jobs;
mod optimistic_lock;
mod queues;
mod random_commands;
mod registers;
mod script;
mod twins;
mod write_order;

use driver::sim::Rng;

use super::client::{Request, Role};
use super::linearizability::Seen;
use super::resp::{self, Value};
use super::teardown;
use super::world::World;

pub use atomic::Atomic;
pub use bank::{Bank, preface};
pub use cached_copies::{CachedCopies, Copies};
pub use command_time::CommandTime;
pub use interrupted_writes::{InterruptedWrites, Writes};
pub use jobs::{Jobs, Worker};
pub use queues::Queues;
pub use script::Script;
pub use twins::Twins;

/// Number of client workloads that [`choose`] can create.
pub const KINDS: usize = 9;
pub const REGISTERS: usize = 0;
pub const BLOBS: usize = 5;
pub const NOISE: usize = 7;

/// Creates the client workload with index `n`. `refusing` is whether the node may reject writes.
pub fn choose(n: usize, client: usize, refusing: bool, rng: &mut Rng) -> Box<dyn Role> {
    match n {
        REGISTERS | 4 => Box::new(registers::Registers::new(client)),
        1 => Box::new(bank::Bank::new(client)),
        2 => Box::new(optimistic_lock::OptimisticLock::new(client)),
        // The write-order invariant holds only if no write is rejected.
        3 if !refusing => Box::new(write_order::WriteOrder::new(client)),
        3 if rng.chance(50) => Box::new(registers::Registers::new(client)),
        BLOBS => Box::new(blobs::Blobs::new(client)),
        6 => Box::new(expiry::Expiry::new(client)),
        8 => Box::new(queues::Queues::new(client)),
        _ => Box::new(random_commands::RandomCommands::new(client)),
    }
}

/// Sends commands on a new connection, once all other work has ended, and returns their replies.
fn read_at_rest(
    world: &mut World<'_>,
    commands: impl Iterator<Item = String>,
) -> Result<Vec<Value>, String> {
    world.settle();

    let requests = (0..).zip(commands).map(|(tag, words)| Request::of(tag, &words));
    teardown::converse(world, requests.collect())
}

/// The value of a counter in the reply to a GET. A missing key counts as 0.
fn counter_value(value: &Value) -> Result<u64, String> {
    let count = match seen(value) {
        Seen::Nil => Some(0),
        Seen::Bytes(digits) => String::from_utf8_lossy(&digits).parse().ok(),
        _ => None,
    };
    count.ok_or_else(|| format!("{} is no counter", resp::render(value)))
}

/// Normalizes a RESP2 or RESP3 reply.
fn seen(value: &Value) -> Seen {
    match value {
        Value::NullBulk | Value::NullArray | Value::Null => Seen::Nil,
        Value::Int(n) => Seen::Int(*n),
        Value::Bulk(bytes) => Seen::Bytes(bytes.clone()),
        Value::Simple(text) if text == b"OK" => Seen::Ok,
        _ => Seen::Error,
    }
}

/// Returns whether a write was rejected for lack of memory.
fn is_refused(value: &Value) -> bool {
    match value {
        Value::Error(text) => {
            text.starts_with(b"OOM")
                || text.windows(4).any(|word| word == b"OOM ")
                || text.starts_with(b"EXECABORT")
        }
        Value::Array(items) => items.iter().any(is_refused),
        _ => false,
    }
}
