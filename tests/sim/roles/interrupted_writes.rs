//! Pipelines of writes for several shards, whose connections end at any time. The writes that have run
//! are a prefix of those that were sent, and include all that were acknowledged.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use super::super::client::{Request, Role, RoleContext};
use super::super::resp::{self, Value};
use super::super::world::World;
use super::{counter_value, read_at_rest};

/// Number of counters that a connection increments in turn.
const KEYS: u64 = 3;

#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    sent: u64,
    acknowledged: u64,
}

/// The writes of each connection.
#[derive(Clone, Default)]
pub struct Writes(Rc<RefCell<BTreeMap<usize, Progress>>>);

impl Writes {
    /// Compares the counters with the writes, and returns the number of connections that ended with
    /// unacknowledged ones.
    pub fn check(&self, world: &mut World<'_>) -> Result<usize, String> {
        let connections = self.0.borrow().clone();

        for (connection, progress) in &connections {
            let reads = (0..KEYS).map(|key| format!("GET written:{connection}:{key}"));
            let values = read_at_rest(world, reads)?;
            let counts = values.iter().map(counter_value).collect::<Result<Vec<_>, _>>()?;

            let total: u64 = counts.iter().sum();
            let is_prefix = (0..KEYS).map(|key| (total + KEYS - 1 - key) / KEYS).eq(counts.clone());
            if !is_prefix || !(progress.acknowledged..=progress.sent).contains(&total) {
                return Err(format!(
                    "connection {connection} has {progress:?}, and wrote {counts:?}"
                ));
            }
        }
        Ok(connections.values().filter(|it| it.acknowledged < it.sent).count())
    }
}

/// A client workload that increments the counters of its connection in turn.
pub struct InterruptedWrites(pub Writes);

impl Role for InterruptedWrites {
    fn name(&self) -> &'static str {
        "interrupted writes"
    }

    fn next(&mut self, cx: &mut RoleContext<'_>) -> Vec<Request> {
        let mut connections = self.0.0.borrow_mut();
        let connection = cx.connection;
        let progress = connections.entry(connection).or_default();

        let first = progress.sent;
        progress.sent += cx.rng.between(1, 8) as u64;
        let write = |number: u64| {
            Request::of(number as u32, &format!("INCR written:{connection}:{}", number % KEYS))
        };
        (first..progress.sent).map(write).collect()
    }

    fn answered(
        &mut self,
        cx: &mut RoleContext<'_>,
        tag: u32,
        value: &Value,
    ) -> Result<(), String> {
        if *value != Value::Int((u64::from(tag) / KEYS + 1) as i64) {
            return Err(format!("write {tag} of a connection returned {}", resp::render(value)));
        }

        self.0.0.borrow_mut().entry(cx.connection).or_default().acknowledged += 1;
        Ok(())
    }

    fn lost(&mut self, _: &mut RoleContext<'_>, _: u32) {}

    fn is_patient(&self) -> bool {
        true
    }
}
