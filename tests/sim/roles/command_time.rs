//! The time from which a TTL counts lies between its command's request and its reply. The wall clock
//! must not jump.

use super::super::client::{Request, Role, RoleContext};
use super::super::resp::{self, Value};

const TTL_MS: u64 = 3_600_000;
const SET: u32 = 0;
const EXPIRY: u32 = 1;

/// A client workload that sets keys with a TTL, and reads their expiry time.
#[derive(Default)]
pub struct CommandTime {
    /// The wall clock in milliseconds when the unanswered requests were made.
    requested_ms: Option<u64>,
}

impl Role for CommandTime {
    fn name(&self) -> &'static str {
        "command time"
    }

    fn next(&mut self, cx: &mut RoleContext<'_>) -> Vec<Request> {
        if self.requested_ms.is_some() {
            return Vec::new();
        }
        self.requested_ms = Some(cx.wall_us / 1_000);

        let key = format!("lock:{}:{}", cx.connection, cx.rng.below(8));
        let mut requests = Vec::new();
        if cx.rng.chance(50) {
            requests.push(Request::of(SET, &format!("SET other:{} 1", cx.rng.below(8))));
        }
        requests.push(Request::of(SET, &format!("SET {key} me PX {TTL_MS}")));
        requests.push(Request::of(EXPIRY, &format!("PEXPIRETIME {key}")));
        requests
    }

    fn answered(
        &mut self,
        cx: &mut RoleContext<'_>,
        tag: u32,
        value: &Value,
    ) -> Result<(), String> {
        let expiry_ms = match (tag, value) {
            (SET, _) if *value == Value::ok() => return Ok(()),
            (EXPIRY, Value::Int(expiry_ms @ 0..)) => *expiry_ms as u64,
            _ => return Err(format!("unexpected reply {}", resp::render(value))),
        };

        let requested_ms = self.requested_ms.take().ok_or("a reply without a request")?;
        let allowed = requested_ms + TTL_MS..=cx.wall_us / 1_000 + TTL_MS;
        if !allowed.contains(&expiry_ms) {
            return Err(format!("a key expires at {expiry_ms}, outside of {allowed:?}"));
        }
        Ok(())
    }

    fn lost(&mut self, _: &mut RoleContext<'_>, _: u32) {
        self.requested_ms = None;
    }

    fn is_patient(&self) -> bool {
        true
    }
}
