//! Measures how late the `expired` events of short-lived keys arrive.

use std::collections::HashMap;
use std::io::ErrorKind;
use std::time::{Duration, Instant};

use super::connection::Connection;
use super::probe::quantile;
use super::{LargeError, Result};

const KEYS: u32 = 2_000;
const WRITE_INTERVAL: Duration = Duration::from_millis(2);
const TTL: Duration = Duration::from_millis(100);
/// How long events are awaited after the last write.
const EVENT_TIMEOUT: Duration = Duration::from_secs(5);

/// Every second key is in one slot, in which keys have therefore just expired.
fn name(number: u32) -> String {
    if number.is_multiple_of(2) { format!("timer:{number}") } else { format!("{{timer}}:{number}") }
}

/// The 99th percentile of the delay; `None` if over 1 % of the events did not arrive in time.
pub(super) fn delay(port: u16) -> Result<Option<Duration>> {
    let mut writer = Connection::open(port)?;
    writer.call("CONFIG SET notify-keyspace-events Ex")?;
    let mut subscriber = Connection::with_timeout(port, EVENT_TIMEOUT)?;
    subscriber.call("SUBSCRIBE __keyevent@0__:expired")?;
    let end = Instant::now() + KEYS * WRITE_INTERVAL + EVENT_TIMEOUT;
    let (deadlines, events) = std::thread::scope(|scope| {
        let events = scope.spawn(move || receive(subscriber, end));
        let write = |number| {
            std::thread::sleep(WRITE_INTERVAL);
            let deadline = Instant::now() + TTL;
            writer.call(&format!("SET {} 1 PX {}", name(number), TTL.as_millis()))?;
            Ok(deadline)
        };
        ((0..KEYS).map(write).collect::<Result<Vec<_>>>(), events.join())
    });
    let events = events.map_err(|_| LargeError::Process("a client has failed".into()))??;
    writer.call_with(&[b"CONFIG", b"SET", b"notify-keyspace-events", b""])?;
    let delay = |(number, deadline)| {
        let arrival = events.get(&name(number));
        arrival.map_or(Duration::MAX, |at| at.saturating_duration_since(deadline))
    };
    let delay = quantile((0..).zip(deadlines?).map(delay).collect(), 0.99);
    // Keys that are left would count in the next measurement.
    (0..KEYS).try_for_each(|number| writer.call(&format!("DEL {}", name(number))).map(drop))?;
    Ok((delay < Duration::MAX).then_some(delay))
}

/// The arrival of each key's event.
fn receive(mut subscriber: Connection, end: Instant) -> Result<HashMap<String, Instant>> {
    let mut events = HashMap::new();
    while events.len() < KEYS as usize && Instant::now() < end {
        match subscriber.read() {
            Ok(event) => {
                events.extend(event.items().last().map(|it| (it.text().into(), Instant::now())))
            }
            Err(LargeError::Io(error)) if error.kind() == ErrorKind::TimedOut => break,
            Err(error) => return Err(error),
        }
    }
    Ok(events)
}
