//! A pipelining Redis connection whose errors name the server.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use redis::{Pipeline, Value};

use super::address::Address;
use super::connection::Connection;

/// The COUNT of each SCAN call.
const SCAN_KEYS: usize = 256;
/// How long a server may refuse a command for lack of memory. A node takes up to 7 s to return the
/// buffers of earlier commands.
pub(super) const MEMORY_TIMEOUT: Duration = Duration::from_secs(10);
pub(super) const MEMORY_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A connection to a Redis server, with its selected database.
pub struct Server {
    connection: Connection,
    /// The server's address for messages, without the password.
    name: String,
    db: u32,
}

impl Server {
    /// Connects and authenticates.
    pub fn connect(address: &Address) -> Result<Self, String> {
        let name = address.name();
        let connection = address.connect().map_err(|error| format!("{name}: {error}"))?;
        let (mut server, credentials) = (Self { connection, name, db: 0 }, address.credentials());
        if !credentials.is_empty() {
            server.query_one(redis::cmd("AUTH").arg(credentials).clone())?;
        }
        Ok(server)
    }

    /// Connects to the server, or to all primaries of its cluster if it is part of one.
    pub fn connect_all(address: &Address) -> Result<Vec<Self>, String> {
        let mut server = Self::connect(address)?;
        if !server.is_in_cluster()? {
            return Ok(vec![server]);
        }
        let primaries: BTreeSet<_> =
            server.slot_ranges()?.into_iter().map(|range| range.primary).collect();
        primaries.iter().map(|(host, port)| Self::connect(&address.of_peer(host, *port))).collect()
    }

    pub(super) fn is_in_cluster(&mut self) -> Result<bool, String> {
        Ok(self.info("cluster")?.number("cluster_enabled") != 0)
    }

    pub(super) fn is_corelane(&mut self) -> Result<bool, String> {
        Ok(self.info("server")?.0.lines().any(|line| line == "server_name:corelane"))
    }

    /// Whether the server is a node of a Corelane cache with several primaries.
    pub fn is_sharded(&mut self) -> Result<bool, String> {
        Ok(self.info("cluster")?.number("corelane_sharded") != 0)
    }

    /// Fetches the slot ranges with CLUSTER SLOTS. The result is never empty.
    pub(super) fn slot_ranges(&mut self) -> Result<Vec<SlotRange>, String> {
        let mut slots = redis::cmd("CLUSTER");
        slots.arg("SLOTS");
        let ranges = slot_ranges(self.query_one(slots)?).filter(|ranges| !ranges.is_empty());
        ranges.ok_or_else(|| format!("{}: CLUSTER SLOTS names no primary", self.name))
    }

    /// Fetches the version of a sharded cache's slot map, which increases whenever hash slots
    /// change owner.
    pub(super) fn slots_version(&mut self) -> Result<u64, String> {
        Ok(self.info("cluster")?.number("corelane_slots_version"))
    }

    /// One section of INFO.
    pub(super) fn info(&mut self, section: &str) -> Result<Info, String> {
        let mut info = redis::cmd("INFO");
        info.arg(section);
        let text = string(self.query_one(info)?).unwrap_or_default();
        Ok(Info(String::from_utf8_lossy(&text).into_owned()))
    }

    /// The databases that have keys, each with its number of keys.
    pub fn databases(&mut self) -> Result<Vec<(u32, u64)>, String> {
        // db0:keys=5,expires=1,avg_ttl=0
        let database = |line: &str| {
            let (db, rest) = line.strip_prefix("db")?.split_once(":keys=")?;
            Some((db.parse().ok()?, rest.split(',').next()?.parse().ok()?))
        };
        Ok(self.info("keyspace")?.0.lines().filter_map(database).collect())
    }

    /// Returns the next keys of the selected database and advances `cursor`, which is `0` at the end.
    pub(super) fn scan(&mut self, cursor: &mut Vec<u8>) -> Result<Vec<Vec<u8>>, String> {
        let scan = redis::cmd("SCAN").arg(&cursor[..]).arg("COUNT").arg(SCAN_KEYS).clone();
        let mut parts = self.query_one(scan)?.into_sequence().unwrap_or_default();
        let reply = parts.pop().and_then(strings).zip(parts.pop().and_then(string));
        let (keys, next) =
            reply.ok_or_else(|| format!("{}: unexpected reply to SCAN", self.name))?;
        *cursor = next;
        Ok(keys)
    }

    /// A numeric setting of the server; `None` if it lacks that, or does not allow CONFIG GET.
    pub(super) fn setting(&mut self, name: &str) -> Result<Option<usize>, String> {
        let mut config = Pipeline::new();
        config.cmd("CONFIG").arg("GET").arg(name);
        let value = self.ask(&mut config)?.pop().and_then(|reply| strings(reply)?.pop());
        Ok(value.and_then(|value| String::from_utf8(value).ok()?.parse().ok()))
    }

    /// Whether the server knows a command.
    pub(super) fn has_command(&mut self, name: &str) -> Result<bool, String> {
        let mut info = redis::cmd("COMMAND");
        info.arg("INFO").arg(name);
        let Value::Array(found) = self.query_one(info)? else { return Ok(false) };
        Ok(matches!(found.first(), Some(Value::Array(spec)) if !spec.is_empty()))
    }

    /// Sends all commands and returns their replies; an error may be among them.
    pub(super) fn ask(&mut self, commands: &mut Pipeline) -> Result<Vec<Value>, String> {
        if commands.is_empty() {
            return Ok(Vec::new());
        }
        let replies = self.connection.exchange(&commands.get_packed_pipeline(), commands.len());
        commands.clear();
        replies.map_err(|error| format!("{}: {error}", self.name))
    }

    /// Sends one command and returns its reply.
    pub(super) fn query_one(&mut self, command: redis::Cmd) -> Result<Value, String> {
        let mut commands = Pipeline::new();
        commands.add_command(command);
        let reply = self.ask(&mut commands)?.pop().unwrap_or_default();
        self.check(reply)
    }

    /// Like [`Self::query_one`], but repeats the command while the server has no memory for it.
    pub(super) fn query_when_room(&mut self, command: &redis::Cmd) -> Result<Value, String> {
        let deadline = Instant::now() + MEMORY_TIMEOUT;

        loop {
            let reply = self.ask(Pipeline::new().add_command(command.clone()))?.pop();
            let is_refused = matches!(&reply, Some(Value::ServerError(it)) if it.code() == "OOM");
            if !is_refused || Instant::now() >= deadline {
                return self.check(reply.unwrap_or_default());
            }

            std::thread::sleep(MEMORY_RETRY_DELAY);
        }
    }

    /// The payloads of all messages that this subscriber has been sent so far.
    pub(super) fn messages(&self) -> Result<Vec<Vec<u8>>, String> {
        let messages =
            self.connection.messages().map_err(|error| format!("{}: {error}", self.name))?;

        Ok(messages.into_iter().filter_map(string).collect())
    }

    /// Sends a command that may already have locked this client out. The error NOPERM and a closed
    /// connection therefore count as success.
    pub(super) fn query_unless_locked_out(&mut self, command: &redis::Cmd) -> Result<(), String> {
        match self.connection.exchange(&command.get_packed_command(), 1) {
            Ok(mut replies) => match replies.pop().unwrap_or_default() {
                Value::ServerError(error) if error.code() == "NOPERM" => Ok(()),
                reply => self.check(reply).map(drop),
            },
            Err(error) if error.is_closed() => Ok(()),
            Err(error) => Err(format!("{}: {error}", self.name)),
        }
    }

    /// Converts an error reply into an `Err`.
    pub(super) fn check(&self, reply: Value) -> Result<Value, String> {
        let refused = match &reply {
            // EXEC returns errors inside its array.
            Value::Array(items) => items.iter().find_map(rejection),
            reply => rejection(reply),
        };
        refused.map_or(Ok(reply), |reason| Err(format!("{}: {reason}", self.name)))
    }

    /// Selects a database, unless it is selected already.
    pub(super) fn select(&mut self, db: u32) -> Result<(), String> {
        if self.db != db {
            let mut select = redis::cmd("SELECT");
            select.arg(db);
            self.query_one(select)?;
            self.db = db;
        }
        Ok(())
    }
}

/// The text of an INFO reply.
pub(super) struct Info(pub(super) String);

impl Info {
    /// The value of a numeric field; 0 if it is missing.
    pub(super) fn number(&self, field: &str) -> u64 {
        self.field(field).and_then(|value| value.parse().ok()).unwrap_or(0)
    }

    pub(super) fn field(&self, field: &str) -> Option<&str> {
        self.0.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'))
    }
}

/// A range of Redis Cluster hash slots, with the host and port of the primary that owns it.
pub(super) struct SlotRange {
    pub(super) first: usize,
    pub(super) last: usize,
    pub(super) primary: (String, u16),
}

fn slot_ranges(reply: Value) -> Option<Vec<SlotRange>> {
    let parse = |range: &Value| {
        let [Value::Int(first), Value::Int(last), primary, ..] = range.as_sequence()? else {
            return None;
        };
        let [host, Value::Int(port), ..] = primary.as_sequence()? else { return None };
        let host = String::from_utf8(string(host.clone()).unwrap_or_default()).ok()?;
        let [first, last] = [first, last].map(|slot| u16::try_from(*slot).ok().map(usize::from));
        Some(SlotRange { first: first?, last: last?, primary: (host, u16::try_from(*port).ok()?) })
    };
    reply.as_sequence()?.iter().map(parse).collect()
}

fn rejection(reply: &Value) -> Option<String> {
    match reply {
        Value::ServerError(error) => {
            Some(format!("{} {}", error.code(), error.details().unwrap_or_default()))
        }
        _ => None,
    }
}

/// The bytes of a string reply.
pub(super) fn string(reply: Value) -> Option<Vec<u8>> {
    match reply {
        Value::BulkString(bytes) => Some(bytes),
        Value::SimpleString(text) => Some(text.into()),
        Value::Okay => Some(b"OK".to_vec()),
        _ => None,
    }
}

/// The strings of an array reply.
pub(super) fn strings(reply: Value) -> Option<Vec<Vec<u8>>> {
    match reply {
        Value::Array(items) => items.into_iter().map(string).collect(),
        _ => None,
    }
}
