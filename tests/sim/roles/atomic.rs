//! Scripts and transactions on keys with short TTLs. No key may expire or be evicted between two of
//! their commands, and partial effects of a long script must not be visible.

use std::collections::BTreeMap;

use super::super::client::{Request, Role, RoleContext};
use super::super::resp::{self, Value};
use super::is_refused;

/// A Lua loop that lasts several event loop iterations of its shard.
const SPIN: &str = "for i=1,2e5 do end";
const ELEMENTS: i64 = 20;

/// The expected reply to a request.
#[derive(Clone, Copy, Debug)]
enum Expected {
    Anything,
    Number(i64),
    /// An array whose last element is the given number.
    EndsWith(i64),
    /// An array whose last two elements are equal.
    Twins,
    /// A null reply.
    Absent,
}

/// A client that runs scripts and transactions, and fills the memory with keys that may be evicted.
pub struct Atomic {
    client: usize,
    tag: u32,
    expected: BTreeMap<u32, Expected>,
}

impl Atomic {
    pub fn new(client: usize) -> Self {
        Self { client, tag: 0, expected: BTreeMap::new() }
    }

    fn ask(&mut self, args: &[&str], expected: Expected) -> Request {
        self.tag += 1;
        self.expected.insert(self.tag, expected);
        Request::new(self.tag, &args.iter().map(|arg| arg.as_bytes()).collect::<Vec<_>>())
    }

    fn transaction(&mut self, commands: &[String], expected: Expected) -> Vec<Request> {
        let mut requests = vec![self.ask(&["MULTI"], Expected::Anything)];
        for command in commands {
            requests.push(self.ask(&command.split(' ').collect::<Vec<_>>(), Expected::Anything));
        }
        requests.push(self.ask(&["EXEC"], expected));
        requests
    }

    /// Builds an EVAL of `body`, in which `$` stands for `key`. The key is randomly passed as a
    /// declared key or as a plain argument, which makes the script lock all shards.
    fn script(
        &mut self,
        cx: &mut RoleContext<'_>,
        body: &str,
        key: &str,
        expected: Expected,
    ) -> Request {
        let (name, declared) = if cx.rng.chance(60) { ("KEYS[1]", "1") } else { ("ARGV[1]", "0") };
        self.ask(&["EVAL", &body.replace('$', name), declared, key], expected)
    }
}

impl Role for Atomic {
    fn name(&self) -> &'static str {
        "atomic"
    }

    fn next(&mut self, cx: &mut RoleContext<'_>) -> Vec<Request> {
        let [one, two] = ["a", "b"].map(|name| format!("short:{name}{}", cx.rng.below(3)));
        match cx.rng.below(12) {
            0 => {
                let body = format!(
                    "redis.call('set',$,0,'px',1) {SPIN} redis.call('incr',$) return redis.call('pttl',$)"
                );
                vec![self.script(cx, &body, &one, Expected::Number(1))]
            }
            1 => {
                let body = format!(
                    "for i=1,{ELEMENTS} do redis.call('rpush',$,string.rep('x',500)) end \
                     redis.call('pexpire',$,1) {SPIN} local len=redis.call('llen',$) \
                     redis.call('del',$) return len"
                );
                let key = format!("scratch:{}", cx.rng.below(2));
                let script = self.script(cx, &body, &key, Expected::Number(ELEMENTS));
                vec![script, self.ask(&["LINDEX", &key, "0"], Expected::Absent)]
            }
            2 | 3 => {
                let mut commands = vec![format!("SET {one} 0 PX 1")];
                for _ in 0..cx.rng.between(1, 4) {
                    commands.extend([format!("RENAME {one} {two}"), format!("RENAME {two} {one}")]);
                }
                commands.extend([format!("INCR {one}"), format!("PTTL {one}")]);
                self.transaction(&commands, Expected::EndsWith(1))
            }
            4 => {
                let sets = [&one, &two].map(|key| format!("SET {key} 0 PX 2"));
                let times = [&one, &two].map(|key| format!("PEXPIRETIME {key}"));
                self.transaction(&[sets, times].concat(), Expected::Twins)
            }
            5 => vec![
                self.ask(&["WATCH", &one, &two], Expected::Anything),
                self.ask(&["UNWATCH"], Expected::Anything),
            ],
            _ => {
                let (key, value) =
                    (format!("fill:{}:{}", self.client, self.tag), "v".repeat(6_000));
                vec![self.ask(&["SET", &key, &value, "EX", "1000"], Expected::Anything)]
            }
        }
    }

    fn answered(&mut self, _: &mut RoleContext<'_>, tag: u32, value: &Value) -> Result<(), String> {
        let expected = self.expected.remove(&tag).ok_or_else(|| format!("tag {tag}"))?;
        let holds = match (expected, value) {
            (Expected::Anything, _) | (Expected::Absent, Value::Null | Value::NullBulk) => true,
            // A rejection applies to the whole transaction, never to one reply within EXEC.
            (_, Value::Error(_)) => is_refused(value),
            (Expected::Number(number), _) => *value == Value::Int(number),
            (Expected::EndsWith(number), Value::Array(items)) => {
                items.last() == Some(&Value::Int(number))
            }
            (Expected::Twins, Value::Array(items)) => matches!(&items[..], [.., a, b] if a == b),
            _ => false,
        };
        if holds {
            Ok(())
        } else {
            Err(format!("expected {expected:?}, got {}", resp::render(value)))
        }
    }

    fn lost(&mut self, _: &mut RoleContext<'_>, tag: u32) {
        self.expected.remove(&tag);
    }
}
