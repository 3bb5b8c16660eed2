//! Clients that track their reads. Once the node is at rest, no copy that they still have is stale.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use super::super::client::{Request, Role, RoleContext};
use super::super::resp::{self, Value};
use super::super::world::World;
use super::{counter_value, read_at_rest};

const KEYS: usize = 6;
/// The tag of a GET is the number of its key, and that of an INCR is `WRITE` more.
const WRITE: u32 = 100;
const ENABLE: u32 = 200;

fn key_name(key: usize) -> String {
    format!("cached:{key}")
}

/// The values that one client has read and not seen invalidated, by the name of their key.
#[derive(Clone, Default)]
pub struct Copies(Rc<RefCell<BTreeMap<String, u64>>>);

impl Copies {
    /// Compares the copies with the node's values, and returns their number.
    pub fn check(&self, world: &mut World<'_>) -> Result<usize, String> {
        let copies = self.0.borrow().clone();
        let values = read_at_rest(world, copies.keys().map(|key| format!("GET {key}")))?;

        for ((key, copy), value) in copies.iter().zip(&values) {
            if *copy != counter_value(value)? {
                return Err(format!("{key} is {}, and a client keeps {copy}", resp::render(value)));
            }
        }
        Ok(copies.len())
    }
}

/// A client workload that reads and increments shared counters with CLIENT TRACKING. It needs RESP3.
pub struct CachedCopies {
    copies: Copies,
    is_tracking: bool,
}

impl CachedCopies {
    pub fn new(copies: Copies) -> Self {
        Self { copies, is_tracking: false }
    }
}

impl Role for CachedCopies {
    fn name(&self) -> &'static str {
        "cached copies"
    }

    fn next(&mut self, cx: &mut RoleContext<'_>) -> Vec<Request> {
        if !std::mem::replace(&mut self.is_tracking, true) {
            let command = *cx.rng.pick(&["CLIENT TRACKING ON", "CLIENT TRACKING ON NOLOOP"]);
            return vec![Request::of(ENABLE, command)];
        }

        let read = |key: usize| Request::of(key as u32, &format!("GET {}", key_name(key)));
        let write =
            |key: usize| Request::of(WRITE + key as u32, &format!("INCR {}", key_name(key)));
        let key = cx.rng.below(KEYS);
        let other = cx.rng.below(KEYS);

        match cx.rng.below(6) {
            0 => vec![write(key)],
            1 => vec![write(other), write(key), read(key)],
            2 => vec![read(other), read(key)],
            _ => vec![read(key)],
        }
    }

    fn answered(&mut self, _: &mut RoleContext<'_>, tag: u32, value: &Value) -> Result<(), String> {
        let mut copies = self.copies.0.borrow_mut();

        match (tag, value) {
            (ENABLE, _) if *value == Value::ok() => {}
            (..WRITE, _) => _ = copies.insert(key_name(tag as usize), counter_value(value)?),
            // With NOLOOP, no invalidation follows a client's own write.
            (WRITE..ENABLE, Value::Int(_)) => _ = copies.remove(&key_name((tag - WRITE) as usize)),
            _ => return Err(format!("unexpected reply {}", resp::render(value))),
        }
        Ok(())
    }

    fn takes_push(&mut self, value: &Value) -> bool {
        let Value::Push(items) = value else { return false };
        let mut copies = self.copies.0.borrow_mut();

        match items.last() {
            Some(Value::Array(keys)) => {
                copies.retain(|key, _| !keys.contains(&Value::Bulk(key.as_bytes().to_vec())));
            }
            _ => copies.clear(),
        }
        true
    }

    fn lost(&mut self, _: &mut RoleContext<'_>, _: u32) {}

    fn departed(&mut self) {
        self.is_tracking = false;
        self.copies.0.borrow_mut().clear();
    }

    fn is_patient(&self) -> bool {
        true
    }
}
