//! The Redis client: weighted commands with random keys and values.
//!
//! Commands are encoded once, and each request fills in the key number and the value.

mod blocking;
mod cluster;
mod command;
mod keys;
mod reply;
mod resp;
mod topology;
mod words;

pub(crate) use blocking::BlockingClient;
pub(crate) use cluster::Cluster;
pub(crate) use command::{Command, KeyPrefix, Values};
pub(crate) use keys::{KeyPicker, Popularity, Sizes};
pub(crate) use reply::{Reply, ReplyError};
pub(crate) use resp::{Scanner, request};
pub(crate) use topology::Topology;
pub(crate) use words::split_words;

use std::ops::RangeInclusive;

use command::{DIGITS, Expects, Piece, digits};
use shards::ids::SlotId;

use super::{Client, Completed, ProtocolError, ReplyDetails, Verdict, Weighted};
use crate::script::ScriptError;

/// The command mix, keys, value sizes and connection settings of a Redis benchmark.
#[derive(Clone, Debug)]
pub(crate) struct Workload {
    pub(crate) commands: Weighted<Command>,
    pub(crate) keys: KeyPicker,
    pub(crate) prefix: KeyPrefix,
    pub(crate) sizes: Sizes,
    /// Whether every key has been set before the run, with a value size drawn from `sizes`.
    pub(crate) filled: bool,
    /// Whether to check that each returned value begins with the numeric suffix of its key, as the
    /// values written by the benchmark do.
    pub(crate) verify: bool,
    /// Number of commands between MULTI and EXEC, or 0 without transactions.
    pub(crate) transaction: u64,
    pub(crate) login: Option<(String, String)>,
    pub(crate) database: u32,
    /// Whether the server is a node of a Redis Cluster.
    pub(crate) is_cluster: bool,
}

impl Workload {
    /// The command names, in index order. MULTI and EXEC come after the user's commands.
    pub(crate) fn command_names(&self) -> Vec<String> {
        let brackets: &[&str] = if self.transaction > 0 { &["MULTI", "EXEC"] } else { &[] };
        let names = self.commands.iter().map(|command| command.name.as_str());
        names.chain(brackets.iter().copied()).map(str::to_owned).collect()
    }
}

/// The Redis client of one load thread.
pub(crate) struct Redis {
    work: Workload,
    values: Values,
    rng: fastrand::Rng,
    /// The only slots whose keys the client uses, if it has just one port of a cluster.
    slots: Option<RangeInclusive<SlotId>>,
}

/// A request in flight: the data needed to check its reply.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InFlight {
    expects: Expects,
    key: u64,
    /// Index of the command in [`Workload::command_names`].
    command: usize,
}

impl InFlight {
    /// The in-flight state for a keyless command, such as AUTH, whose reply must be `OK`.
    const OK: Self = Self { expects: Expects::Simple("OK"), key: 0, command: 0 };
}

impl Redis {
    pub(crate) fn new(work: Workload, seed: u64) -> Self {
        let values = Values::new(&work.sizes);
        Self { work, values, rng: fastrand::Rng::with_seed(seed), slots: None }
    }

    /// Limits the first key of each command to `slots`, in which there must be a key.
    pub(crate) fn with_slots(self, slots: RangeInclusive<SlotId>) -> Self {
        Self { slots: Some(slots), ..self }
    }

    /// Chooses a command and a key.
    fn draw(&mut self) -> InFlight {
        let command = self.work.commands.pick_index(&mut self.rng);
        let mut key = self.work.keys.pick(&mut self.rng);
        while let Some(slots) = &self.slots
            && !slots.contains(&self.work.commands.get(command).slot(key))
        {
            key = self.work.keys.pick(&mut self.rng);
        }

        InFlight { expects: self.work.commands.get(command).expects, key, command }
    }

    fn encode(&mut self, InFlight { command, key, .. }: InFlight, out: &mut Vec<u8>) {
        for piece in &self.work.commands.get(command).pieces {
            match piece {
                Piece::Bytes(bytes) => out.extend_from_slice(bytes),
                Piece::KeyDigits => out.extend_from_slice(&digits(key)),
                Piece::OtherKeyDigits => {
                    out.extend_from_slice(&digits(self.work.keys.pick(&mut self.rng)));
                }
                Piece::Value => {
                    let len = self.work.sizes.pick(&mut self.rng);
                    resp::bulk(out, self.values.value(key, len));
                }
            }
        }
    }

    fn next_request(&mut self, out: &mut Vec<u8>) -> InFlight {
        let in_flight = self.draw();
        self.encode(in_flight, out);
        in_flight
    }

    fn check(&self, in_flight: InFlight, reply: &resp::Reply) -> Verdict {
        let wrong = |what: &str| Verdict::Wrong(what.into());
        if let Some(error) = reply.error() {
            return Verdict::Wrong(format!("error {error}"));
        }
        match in_flight.expects {
            Expects::Any => Verdict::Right,
            Expects::Integer if reply.kind == b':' => Verdict::Right,
            Expects::Integer => wrong("not an integer"),
            Expects::Simple(text) if reply.start() == text.as_bytes() => Verdict::Right,
            Expects::Simple(text) => Verdict::Wrong(format!("not {text}")),
            Expects::Value => match (reply.kind, reply.len) {
                (b'$' | b'_', None) if self.work.filled => wrong("a key that was set is missing"),
                (b'$' | b'_', None) => Verdict::Missing,
                (b'$', Some(len)) => self.check_value(in_flight.key, len, reply.start()),
                _ => wrong("not a value"),
            },
        }
    }

    fn check_value(&self, key: u64, len: u64, start: &[u8]) -> Verdict {
        let expected = self.work.sizes.only().filter(|_| self.work.filled);
        if expected.is_some_and(|expected| expected as u64 != len) {
            return Verdict::Wrong("a value of another length".into());
        }
        let named = start.len().min(DIGITS);
        if self.work.verify && start[..named] != digits(key)[..named] {
            return Verdict::Wrong("another key's value".into());
        }
        Verdict::Right
    }
}

impl Client for Redis {
    type InFlight = InFlight;
    type Reader = Scanner;

    fn write_handshake(&self, out: &mut Vec<u8>) -> Vec<InFlight> {
        let mut in_flight = Vec::new();
        let mut write_command = |args: &[&[u8]]| {
            request(out, args);
            in_flight.push(InFlight::OK);
        };
        match &self.work.login {
            Some((user, password)) if user.is_empty() => {
                write_command(&[b"AUTH", password.as_bytes()])
            }
            Some((user, password)) => {
                write_command(&[b"AUTH", user.as_bytes(), password.as_bytes()])
            }
            None => {}
        }
        if self.work.database > 0 {
            write_command(&[b"SELECT", self.work.database.to_string().as_bytes()]);
        }
        in_flight
    }

    fn ask(
        &mut self,
        _: &mut Scanner,
        out: &mut Vec<u8>,
        in_flight: &mut Vec<InFlight>,
    ) -> Result<(), ScriptError> {
        if self.work.transaction == 0 {
            in_flight.push(self.next_request(out));
            return Ok(());
        }
        request(out, &[b"MULTI"]);
        let multi = self.work.commands.len();
        in_flight.push(InFlight { command: multi, ..InFlight::OK });
        for _ in 0..self.work.transaction {
            in_flight
                .push(InFlight { expects: Expects::Simple("QUEUED"), ..self.next_request(out) });
        }
        request(out, &[b"EXEC"]);
        in_flight.push(InFlight { expects: Expects::Any, key: 0, command: multi + 1 });
        Ok(())
    }

    fn read(
        &mut self,
        reader: &mut Scanner,
        oldest: Option<InFlight>,
        bytes: &[u8],
        _out: &mut Vec<u8>,
    ) -> Result<(usize, Option<Completed>), ProtocolError> {
        let in_flight = oldest.ok_or(ProtocolError::UNSOLICITED)?;
        let (used, reply) = reader.take(bytes).map_err(|_| ProtocolError("not a RESP reply"))?;
        Ok((used, reply.map(|reply| self.check(in_flight, &reply).into())))
    }

    fn request_index(asked: InFlight) -> Option<usize> {
        Some(asked.command)
    }

    fn details(reader: &Scanner) -> ReplyDetails<'_> {
        ReplyDetails { error: reader.error(), ..ReplyDetails::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(command: &str) -> Result<Command, String> {
        Command::parse(command, &KeyPrefix::default())
    }

    #[test]
    fn a_hash_tag_in_the_prefix_selects_the_slot() {
        let prefix = KeyPrefix::parse("{shop}:").unwrap();
        for command in ["GET {key}", "INCR {counter}", "GET {shop}:x"] {
            let slot = Command::parse(command, &prefix).unwrap().slot(7);
            assert_eq!(slot, shards::slot::slot_of(b"shop"), "{command}");
        }
    }

    fn client(command: &str, filled: bool, verify: bool) -> Redis {
        let work = Workload {
            commands: Weighted::new([(1, parse(command).unwrap())]).unwrap(),
            prefix: KeyPrefix::default(),
            keys: KeyPicker::new(1, Popularity::Uniform),
            sizes: Sizes::parse("14").unwrap(),
            filled,
            verify,
            transaction: 0,
            login: None,
            database: 0,
            is_cluster: false,
        };
        Redis::new(work, 1)
    }

    #[test]
    fn requests_have_keys_and_values_filled_in() {
        for (command, bytes) in [
            ("GET {key}", "*2\r\n$3\r\nGET\r\n$16\r\nkey:000000000000\r\n"),
            (
                "SET {key} {value}",
                "*3\r\n$3\r\nSET\r\n$16\r\nkey:000000000000\r\n$14\r\n000000000000vv\r\n",
            ),
            ("INCR {counter}", "*2\r\n$4\r\nINCR\r\n$16\r\nnum:000000000000\r\n"),
            ("PING", "*1\r\n$4\r\nPING\r\n"),
        ] {
            let mut out = Vec::new();
            client(command, false, false).next_request(&mut out);
            assert_eq!(String::from_utf8(out).unwrap(), bytes);
        }
        assert!(parse(" ").is_err());
        assert!(parse("GET x{key}").unwrap_err().contains("{key}"));
    }

    #[test]
    fn a_transaction_has_commands_with_independent_keys() {
        let mut client = client("MGET {key} {other}", false, false);
        (client.work.transaction, client.work.keys) =
            (2, KeyPicker::new(1 << 30, Popularity::Uniform));
        let (mut out, mut in_flight) = (Vec::new(), Vec::new());
        client.ask(&mut Scanner::default(), &mut out, &mut in_flight).unwrap();
        let text = String::from_utf8(out).unwrap();
        assert!(text.starts_with("*1\r\n$5\r\nMULTI\r\n") && text.ends_with("EXEC\r\n"), "{text}");
        let keys: std::collections::BTreeSet<_> =
            text.lines().filter(|line| line.starts_with("key:")).collect();
        assert_eq!((keys.len(), in_flight.len()), (4, 4));
    }

    /// Parses the single reply in `bytes`, and returns whether the client judges it correct.
    fn verdict_on(client: &mut Redis, bytes: &str) -> Verdict {
        let in_flight = client.next_request(&mut Vec::new());
        let (used, response) = client
            .read(&mut Scanner::default(), Some(in_flight), bytes.as_bytes(), &mut Vec::new())
            .unwrap();
        assert_eq!(used, bytes.len());
        response.unwrap().verdict
    }

    #[test]
    fn replies_are_checked() {
        let right = "$14\r\n000000000000vv\r\n";
        let wrong = |text: &str| Verdict::Wrong(text.into());
        for (command, filled, verify, reply, verdict) in [
            ("GET {key}", true, true, right, Verdict::Right),
            ("GET {key}", false, false, "$2\r\nab\r\n", Verdict::Right),
            ("GET {key}", false, false, "$-1\r\n", Verdict::Missing),
            ("GET {key}", true, false, "$-1\r\n", wrong("a key that was set is missing")),
            ("GET {key}", true, false, "$2\r\nab\r\n", wrong("a value of another length")),
            ("GET {key}", false, true, "$14\r\n000000000001vv\r\n", wrong("another key's value")),
            ("GET {key}", false, false, "+OK\r\n", wrong("not a value")),
            ("SET {key} {value}", false, false, "+OK\r\n", Verdict::Right),
            ("SET {key} {value}", false, false, "-OOM no\r\n", wrong("error OOM")),
            ("INCR {counter}", false, false, ":1\r\n", Verdict::Right),
            ("INCR {counter}", false, false, "+1\r\n", wrong("not an integer")),
            ("PING", false, false, "+PONG\r\n", Verdict::Right),
            ("PING", false, false, "+OK\r\n", wrong("not PONG")),
            ("LRANGE l 0 -1", false, false, "*1\r\n:1\r\n", Verdict::Right),
        ] {
            let mut client = client(command, filled, verify);
            assert_eq!(verdict_on(&mut client, reply), verdict, "{command} {reply}");
        }
    }

    #[test]
    fn a_connection_logs_in_and_chooses_its_database() {
        let mut client = client("PING", false, false);
        client.work.login = Some((String::new(), "pw".into()));
        client.work.database = 3;
        let mut out = Vec::new();
        assert_eq!(client.write_handshake(&mut out).len(), 2);
        assert!(out.ends_with(b"$2\r\npw\r\n*2\r\n$6\r\nSELECT\r\n$1\r\n3\r\n"));
    }
}
