//! Checks write order across shards. A client pipelines writes of several data keys, followed by a
//! write of a marker (the ready key). Any client that sees the marker's new value must also see the
//! new data.

use std::collections::BTreeMap;

use super::super::client::{Request, Role, RoleContext};
use super::super::resp::{self, Value};
use super::seen;
use crate::linearizability::Seen;

#[derive(Clone, Copy)]
enum Pending {
    Write,
    /// A read of the marker key of the key group with this number. The writer sets the marker after
    /// the group's data keys.
    Ready(usize),
    /// A read of a data key after its marker key was seen. The result must be at least the given
    /// value.
    Data(i64),
    /// An atomic read of a group's data keys and of the marker key that is written after them.
    All,
}

/// Number of data keys that are written before each marker key. With several, some live on a
/// different shard than the marker.
const PARTS: usize = 3;

/// A client workload that writes data keys followed by a marker key, and checks that no reader sees
/// the new marker without the new data.
pub struct WriteOrder {
    tag: u32,
    pending: BTreeMap<u32, Pending>,
    pair: Option<usize>,
    written: i64,
    /// After a read of a marker key, which is written after a group of data keys: that group's
    /// number, and the minimum value that its data keys must now have.
    found: Option<(usize, i64)>,
}

impl WriteOrder {
    pub fn new(_: usize) -> Self {
        Self { tag: 0, pending: BTreeMap::new(), pair: None, written: 0, found: None }
    }

    fn ask(&mut self, words: &str, pending: Pending) -> Request {
        self.tag += 1;
        self.pending.insert(self.tag, pending);
        Request::of(self.tag, words)
    }

    fn write(&mut self, cx: &mut RoleContext<'_>) -> Vec<Request> {
        let pair = *self.pair.get_or_insert_with(|| cx.checks.new_pair());
        let mut requests = Vec::new();
        for _ in 0..cx.rng.between(1, 3) {
            self.written += 1;
            let n = self.written;
            for part in 0..PARTS {
                requests.push(self.ask(&format!("SET data{part}:{pair} {n}"), Pending::Write));
            }
            if cx.rng.chance(30) {
                requests.push(self.ask(&format!("GET other:{pair}"), Pending::Write));
            }
            requests.push(self.ask(&format!("SET ready:{pair} {n}"), Pending::Write));
        }
        requests
    }
}

impl Role for WriteOrder {
    fn name(&self) -> &'static str {
        "signal"
    }

    fn next(&mut self, cx: &mut RoleContext<'_>) -> Vec<Request> {
        if let Some((pair, least)) = self.found.take() {
            let part = cx.rng.below(PARTS);
            return vec![self.ask(&format!("GET data{part}:{pair}"), Pending::Data(least))];
        }
        let pairs = cx.checks.pairs;
        if pairs == 0 || cx.rng.chance(50) {
            return self.write(cx);
        }
        let pair = pairs - 1 - cx.rng.below(pairs.min(3));
        if cx.rng.chance(60) {
            let all = format!("MGET ready:{pair} data0:{pair} data1:{pair} data2:{pair}");
            return vec![self.ask(&all, Pending::All)];
        }
        vec![self.ask(&format!("GET ready:{pair}"), Pending::Ready(pair))]
    }

    fn answered(&mut self, _: &mut RoleContext<'_>, tag: u32, value: &Value) -> Result<(), String> {
        let number = |value: &Value| match seen(value) {
            Seen::Nil => Some(0),
            Seen::Bytes(text) => std::str::from_utf8(&text).ok()?.parse::<i64>().ok(),
            _ => None,
        };
        let bad = || format!("what is {}?", resp::render(value));
        match self.pending.remove(&tag).ok_or_else(bad)? {
            Pending::Write => {}
            Pending::Ready(pair) => self.found = Some((pair, number(value).ok_or_else(bad)?)),
            Pending::Data(least) => {
                let data = number(value).ok_or_else(bad)?;
                if data < least {
                    return Err(format!("ready said {least}, and the data are of {data}"));
                }
            }
            Pending::All => {
                let Value::Array(items) = value else { return Err(bad()) };
                let all: Option<Vec<i64>> = items.iter().map(number).collect();
                let all = all.ok_or_else(bad)?;
                if all[1..].iter().any(|data| *data < all[0]) {
                    return Err(format!("ready {} beside data {:?}", all[0], &all[1..]));
                }
            }
        }
        Ok(())
    }

    /// Switches to a new set of keys after a lost reply, because unacknowledged writes may still
    /// take effect later.
    fn lost(&mut self, _: &mut RoleContext<'_>, tag: u32) {
        self.pending.remove(&tag);
        (self.pair, self.found) = (None, None);
    }
}
