//! Per-client keys with a TTL, which must expire neither early nor late, however the wall clock
//! moves.

use super::super::client::{Request, Role, RoleContext};
use super::super::resp::{self, Value};
use super::{is_refused, seen};
use crate::linearizability::Seen;

/// The last successful SET of the key.
#[derive(Clone, Copy)]
struct Set {
    /// Earliest possible expiry time, in microseconds.
    earliest: u64,
    /// Latest possible expiry time, known once the reply has arrived.
    latest: Option<u64>,
    number: u64,
}

#[derive(Clone, Copy)]
enum Pending {
    Set { ms: u64, number: u64 },
    Get,
}

/// A client workload that sets keys with a TTL and checks when they expire.
pub struct Expiry {
    client: usize,
    keys: u64,
    number: u64,
    pending: Option<Pending>,
    set: Option<Set>,
    /// The token to pass to `Checks::lowest_since` to get the lowest wall clock value since this
    /// client's last request.
    lowest: u64,
}

impl Expiry {
    pub fn new(client: usize) -> Self {
        Self { client, keys: 0, number: 0, pending: None, set: None, lowest: 0 }
    }

    fn key(&self) -> String {
        format!("e:{}:{}", self.client, self.keys)
    }
}

impl Role for Expiry {
    fn name(&self) -> &'static str {
        "expiry"
    }

    fn next(&mut self, cx: &mut RoleContext<'_>) -> Vec<Request> {
        if self.pending.is_some() {
            return Vec::new();
        }
        if self.set.is_some() && cx.rng.chance(80) {
            self.pending = Some(Pending::Get);
            self.lowest = cx.checks.start_of_low(cx.wall_us);
            return vec![Request::of(1, &format!("GET {}", self.key()))];
        }
        self.number += 1;
        let ms = cx.rng.between(1, 40) as u64;
        self.pending = Some(Pending::Set { ms, number: self.number });
        self.lowest = cx.checks.start_of_low(cx.wall_us);
        vec![Request::of(1, &format!("SET {} {} PX {ms}", self.key(), self.number))]
    }

    fn answered(&mut self, cx: &mut RoleContext<'_>, _: u32, value: &Value) -> Result<(), String> {
        let highest = cx.checks.wall_max.max(cx.wall_us);
        let lowest = cx.checks.lowest_since(self.lowest).min(cx.wall_us);
        match (self.pending.take(), seen(value)) {
            _ if is_refused(value) => {}
            (Some(Pending::Set { ms, number }), Seen::Ok) => {
                let earliest = (lowest / 1_000 + ms) * 1_000;
                let latest = Some((highest / 1_000 + ms) * 1_000);
                self.set = Some(Set { earliest, latest, number });
            }
            (Some(Pending::Get), Seen::Nil) => {
                // Fail if the clock has never reached the earliest expiry time.
                if let Some(set) = self.set.take()
                    && highest < set.earliest
                    && !cx.checks.evicting
                {
                    return Err(format!("gone at {highest}, before its time {}", set.earliest));
                }
            }
            (Some(Pending::Get), Seen::Bytes(text)) => {
                let set = self.set.ok_or("a value that was never set")?;
                if text != set.number.to_string().into_bytes() {
                    return Err(format!("not what was set: {}", resp::render(value)));
                }
                if set.latest.is_some_and(|latest| lowest >= latest) {
                    return Err(format!("there at {lowest}, after its time {:?}", set.latest));
                }
            }
            _ => return Err(format!("what is {}?", resp::render(value))),
        }
        Ok(())
    }

    /// Switches to a new key after a lost reply, because the current key's state is then unknown.
    fn lost(&mut self, _: &mut RoleContext<'_>, _: u32) {
        (self.pending, self.set) = (None, None);
        self.keys += 1;
    }
}
