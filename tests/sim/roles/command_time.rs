//! A command's time lies between its request and its reply, and after the client's earlier long commands.
//! The wall clock must not jump.

use shards::time::Nanos;

use super::super::client::{Request, Role, RoleContext};
use super::super::resp::{self, Value};

const TTL_MS: u64 = 3_600_000;
/// How much earlier than its start a command's time may be.
const MAX_LAG_MS: u64 = 5;

const OTHER: u32 = 0;
const EXPIRY: u32 = 1;

/// A client workload that sets keys with a TTL, and reads their expiry time.
#[derive(Default)]
pub struct CommandTime {
    /// The earliest time in milliseconds that the unanswered requests may see.
    earliest_ms: Option<u64>,
}

impl CommandTime {
    /// The time that each SORT must take in a run with this workload.
    pub const SORT_TIME: Nanos = Nanos(12 * Nanos::MILLISECOND.0);
}

/// Returns one of several ways to give `key` a TTL.
fn commands_with_ttl(key: &str, cx: &mut RoleContext<'_>) -> Vec<String> {
    let set = format!("SET {key} me PX {TTL_MS}");
    let other = format!("SET other:{} 1", cx.rng.below(8));

    match cx.rng.below(6) {
        0 => vec![set],
        1 => vec![other, set],
        2 => vec![format!("SET {key} me"), format!("PEXPIRE {key} {TTL_MS}")],
        3 => vec!["MULTI".into(), other, set, "EXEC".into()],
        4 => vec!["WATCH other".into(), "MULTI".into(), other, set, "EXEC".into()],
        _ => vec![format!("EVAL redis.call('SET',KEYS[1],'me','PX',{TTL_MS}) 1 {key}")],
    }
}

impl Role for CommandTime {
    fn name(&self) -> &'static str {
        "command time"
    }

    fn next(&mut self, cx: &mut RoleContext<'_>) -> Vec<Request> {
        if self.earliest_ms.is_some() {
            return Vec::new();
        }

        let sorts = *cx.rng.pick(&[0, 0, 1, 2]);
        let sort_ms = sorts * Self::SORT_TIME.0 / Nanos::MILLISECOND.0;
        self.earliest_ms = Some(cx.wall_us / 1_000 + sort_ms.saturating_sub(MAX_LAG_MS));

        let key = format!("lock:{}:{}", cx.connection, cx.rng.below(8));
        let mut commands: Vec<_> =
            (0..sorts).map(|_| format!("SORT list:{}", cx.rng.below(8))).collect();
        commands.extend(commands_with_ttl(&key, cx));

        let mut requests: Vec<_> = commands.iter().map(|words| Request::of(OTHER, words)).collect();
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
            (OTHER, _) if !matches!(value, Value::Error(_)) => return Ok(()),
            (EXPIRY, Value::Int(expiry_ms @ 0..)) => *expiry_ms as u64,
            _ => return Err(format!("unexpected reply {}", resp::render(value))),
        };

        let earliest_ms = self.earliest_ms.take().ok_or("a reply without a request")?;
        let allowed = earliest_ms + TTL_MS..=cx.wall_us / 1_000 + TTL_MS;
        if !allowed.contains(&expiry_ms) {
            return Err(format!("a key expires at {expiry_ms}, outside of {allowed:?}"));
        }
        Ok(())
    }

    fn lost(&mut self, _: &mut RoleContext<'_>, _: u32) {
        self.earliest_ms = None;
    }

    fn is_patient(&self) -> bool {
        true
    }
}
