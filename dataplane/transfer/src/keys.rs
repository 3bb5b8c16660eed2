//! Reads all keys of a server with SCAN and the read command of each type.
//!
//! A key whose type changes meanwhile is read again. A key that SCAN returns twice is read once.

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};

use redis::{Pipeline, Value};
use shards::time::UnixMs;
use store::ItemMeta;
use store::json::Json;
use store::rdb::{Entry, Value as Held, import_payload};

use super::server::{Server, string, strings};
use crate::now;

/// Maximum number of fields in one HPTTL. Servers may limit the number of arguments.
const FIELDS_AT_ONCE: usize = 10_000;
/// Maximum number of reads of a key that keeps changing its type.
const MAX_READS: usize = 5;

/// A scan over the keys and values of one server.
pub(super) struct KeyScan {
    server: Server,
    /// Databases left to scan; the current one is last.
    databases: Vec<u32>,
    cursor: Vec<u8>,
    total: u64,
    /// A 128-bit hash of each key seen in the current database, to skip duplicates.
    seen: HashSet<(u64, u64)>,
    hashers: [RandomState; 2],
    /// Whether the server supports hash field TTLs.
    fields_expire: bool,
    /// Whether the server's strings can have memcached flags and CAS tokens.
    has_items: bool,
}

impl KeyScan {
    /// Starts a scan of the database `only`, or of all databases.
    pub(super) fn new(mut server: Server, only: Option<u32>) -> Result<Self, String> {
        if let Some(db) = only {
            server.select(db)?; // reports a database that does not exist
        }
        let mut found = server.databases()?;
        found.retain(|(db, _)| only.is_none_or(|only| only == *db));
        let total = found.iter().map(|(_, keys)| keys).sum();
        let databases = found.into_iter().rev().map(|(db, _)| db).collect();
        let fields_expire = server.has_command("HPTTL")?;
        let (cursor, seen, hashers) = (b"0".to_vec(), HashSet::new(), Default::default());
        let has_items = server.has_command("CL.GETMETA")?;
        Ok(Self { server, databases, cursor, total, seen, hashers, fields_expire, has_items })
    }

    /// Fetches the source of the server's function libraries. Returns none if FUNCTION DUMP is
    /// unsupported or denied.
    pub(super) fn libraries(&mut self) -> Result<Vec<Vec<u8>>, String> {
        let replies = self.server.ask(Pipeline::new().cmd("FUNCTION").arg("DUMP"))?;
        let Some(Value::BulkString(payload)) = replies.first() else { return Ok(Vec::new()) };
        store::rdb::import_libraries(payload).map_err(|error| format!("FUNCTION DUMP: {error}"))
    }

    /// The number of keys when the scan began.
    pub(super) fn total(&self) -> u64 {
        self.total
    }

    /// Whether more than one database remains to be scanned.
    pub(super) fn has_several_databases(&self) -> bool {
        self.databases.len() > 1
    }

    /// Reads the next batch. Returns the number of newly scanned keys and their entries, or `None`
    /// at the end.
    pub(super) fn next_batch(&mut self) -> Result<Option<(u64, Vec<Entry>)>, String> {
        let Some(db) = self.databases.last().copied() else { return Ok(None) };
        self.server.select(db)?;
        let mut new = self.server.scan(&mut self.cursor)?;
        let [one, two] = &self.hashers;
        new.retain(|key| self.seen.insert((one.hash_one(key), two.hash_one(key))));
        if self.cursor == b"0" {
            self.databases.pop();
            self.seen.clear();
        }
        let (count, mut entries) = (new.len() as u64, Vec::with_capacity(new.len()));
        for _ in 0..MAX_READS {
            new = self.read(db, new, &mut entries)?;
            if new.is_empty() {
                return Ok(Some((count, entries)));
            }
        }
        Err(format!("{} keeps changing its type", String::from_utf8_lossy(&new[0])))
    }

    /// Reads keys into `entries`. Returns the keys whose type changed meanwhile.
    fn read(
        &mut self,
        db: u32,
        keys: Vec<Vec<u8>>,
        entries: &mut Vec<Entry>,
    ) -> Result<Vec<Vec<u8>>, String> {
        let mut commands = Pipeline::with_capacity(2 * keys.len());
        for key in &keys {
            commands.cmd("TYPE").arg(&key[..]);
            commands.cmd("PTTL").arg(&key[..]);
        }
        // A later time would lengthen each TTL by the round trip.
        let now = now().0;
        let mut replies = self.server.ask(&mut commands)?.into_iter();
        let mut found = Vec::with_capacity(keys.len());
        for key in keys {
            let kind = string(self.server.check(replies.next().unwrap_or_default())?);
            let Value::Int(left) = self.server.check(replies.next().unwrap_or_default())? else {
                return Err(unexpected("PTTL"));
            };
            let kind = kind.unwrap_or_default();
            let name = &key[..];
            match &kind[..] {
                b"none" => continue,
                b"string" if self.has_items => commands.cmd("CL.GETMETA").arg(name),
                b"string" => commands.cmd("GET").arg(name),
                b"list" => commands.cmd("LRANGE").arg(name).arg(0).arg(-1),
                b"set" => commands.cmd("SMEMBERS").arg(name),
                b"zset" => commands.cmd("ZRANGE").arg(name).arg(0).arg(-1).arg("WITHSCORES"),
                b"hash" => commands.cmd("HGETALL").arg(name),
                b"ReJSON-RL" => commands.cmd("JSON.GET").arg(name),
                b"stream" | b"MBbloom--" | b"CMSk-TYPE" => commands.cmd("DUMP").arg(name),
                // A placeholder that keeps the replies aligned with the keys.
                _ => commands.cmd("EXISTS").arg(name),
            };
            let expires = u64::try_from(left).ok().map(|left| UnixMs(now + left));
            found.push((key, kind, expires));
        }
        let (replies, mut again) = (self.server.ask(&mut commands)?, Vec::new());
        let first = entries.len();
        for ((key, kind, expires), reply) in found.into_iter().zip(replies) {
            if matches!(&reply, Value::ServerError(error) if error.code() == "WRONGTYPE") {
                again.push(key);
                continue;
            }
            let value = held(&kind, self.server.check(reply)?);
            match value.ok_or_else(|| unexpected("a read"))? {
                // The key was deleted meanwhile.
                None => {}
                Some(value) => entries.push(Entry { db, key, expires, usage: None, value }),
            }
        }
        if self.fields_expire {
            self.read_field_expiries(&mut entries[first..])?;
        }
        Ok(again)
    }

    /// Reads the TTLs of hash fields.
    fn read_field_expiries(&mut self, entries: &mut [Entry]) -> Result<(), String> {
        let mut commands = Pipeline::new();
        for Entry { key, value, .. } in &*entries {
            let Held::Hash(fields) = value else { continue };
            for fields in fields.chunks(FIELDS_AT_ONCE) {
                let command = commands.cmd("HPTTL").arg(&key[..]).arg("FIELDS").arg(fields.len());
                for (field, ..) in fields {
                    command.arg(&field[..]);
                }
            }
        }
        let now = now().0;
        let replies = self.server.ask(&mut commands)?;
        let hashes = entries.iter_mut().filter_map(|entry| match &mut entry.value {
            Held::Hash(fields) => Some(fields),
            _ => None,
        });
        for (fields, reply) in
            hashes.flat_map(|fields| fields.chunks_mut(FIELDS_AT_ONCE)).zip(replies)
        {
            // The key has changed its type meanwhile.
            if matches!(&reply, Value::ServerError(error) if error.code() == "WRONGTYPE") {
                continue;
            }
            let Value::Array(left) = self.server.check(reply)? else { continue };
            for ((_, _, expires), left) in fields.iter_mut().zip(left) {
                if let Value::Int(left @ 0..) = left {
                    *expires = Some(UnixMs(now + left as u64));
                }
            }
        }
        Ok(())
    }
}

/// Decodes the reply to a key's read command. Returns `Some(None)` if the key was deleted, and
/// `None` for an unexpected reply.
fn held(kind: &[u8], reply: Value) -> Option<Option<Held>> {
    let pairs = |reply| {
        let mut items = strings(reply)?.into_iter();
        let mut pairs = Vec::with_capacity(items.len() / 2);
        while let Some(first) = items.next() {
            pairs.push((first, items.next()?));
        }
        Some(pairs)
    };
    let value = match (kind, reply) {
        (b"string" | b"stream" | b"MBbloom--" | b"CMSk-TYPE" | b"ReJSON-RL", Value::Nil) => {
            return Some(None);
        }
        (b"string", Value::Array(parts)) => {
            let [value, flags, cas, state] = <[Value; 4]>::try_from(parts).ok()?.map(string);
            let number = |text: Option<Vec<u8>>| store::number::unsigned(&text?);
            let (flags, state) = (number(flags)?.try_into().ok()?, number(state)?.try_into().ok()?);
            match (ItemMeta { flags, cas: number(cas)?, state }) {
                meta if meta.is_empty() => Held::String(value?),
                meta => Held::Item(value?, meta),
            }
        }
        (b"string", reply) => Held::String(string(reply)?),
        (b"ReJSON-RL", reply) => Json::parse(&string(reply)?)
            .map_or(Held::Foreign("JSON that is nested too deeply"), Held::Json),
        (b"list", reply) => Held::List(strings(reply)?),
        (b"set", reply) => Held::Set(strings(reply)?),
        (b"hash", reply) => Held::Hash(
            pairs(reply)?.into_iter().map(|(field, value)| (field, value, None)).collect(),
        ),
        (b"zset", reply) => {
            let score = |(member, score): (_, Vec<u8>)| {
                Some((std::str::from_utf8(&score).ok()?.parse().ok()?, member))
            };
            Held::SortedSet(pairs(reply)?.into_iter().map(score).collect::<Option<_>>()?)
        }
        (b"stream", reply) => {
            import_payload(&string(reply)?).unwrap_or(Held::Foreign("stream in an unknown format"))
        }
        (b"MBbloom--" | b"CMSk-TYPE", reply) => {
            import_payload(&string(reply)?).unwrap_or(Held::Foreign("value of a module"))
        }
        _ => Held::Foreign("value of a module"),
    };
    let is_empty = match &value {
        Held::List(items) | Held::Set(items) => items.is_empty(),
        Held::SortedSet(members) => members.is_empty(),
        Held::Hash(fields) => fields.is_empty(),
        Held::String(_)
        | Held::Item(..)
        | Held::Stream(_)
        | Held::Sketch(..)
        | Held::Json(_)
        | Held::Foreign(_) => false,
    };
    Some((!is_empty).then_some(value))
}

fn unexpected(command: &str) -> String {
    format!("unexpected reply to {command}")
}
