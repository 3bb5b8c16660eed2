//! Writes imported keys to a node or cluster.
//!
//! A collection and its expiry are written in one transaction, so no client sees a partial value
//! and no key is left without its TTL.

use std::collections::BTreeMap;

use base::slot::slot_of;
use redis::{Pipeline, Value};
use shards::rdb::{Entry, Value as Held, sketch_payload, stream_payload};
use shards::time::UnixMs;

use super::destination::{Destination, Unit};
use super::server::Server;
use crate::cli::config::keys as counted;
use crate::node::storage::now;

/// Items of a collection in one command.
const ITEMS_AT_ONCE: usize = 1_000;

/// Why an import stops if its source has several databases and its target URL names one.
pub(super) const SEVERAL_DATABASES: &str = "the source has keys in several databases, and --to names one: remove the \
     number from --to, or select one database of the source";

/// How the import treats a key that exists on the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OnExisting {
    /// Keep the key and stop the import.
    Stop,
    /// Keep the key and continue.
    Skip,
    /// Overwrite the key.
    Replace,
}

/// The write side of an import, with its counters.
pub(super) struct Target {
    destination: Destination,
    on_existing: OnExisting,
    /// The database that gets all keys, if the URL names one.
    db: Option<u32>,
    /// The source database of the first key.
    source_db: Option<u32>,
    /// The evicted keys of each server at the start, by its run id.
    evicted_before: BTreeMap<String, u64>,
    /// Keys written.
    pub(super) written: u64,
    /// Existing keys that were kept.
    pub(super) skipped: u64,
    /// Keys skipped because they had expired.
    pub(super) expired: u64,
}

impl Target {
    pub(super) fn new(
        mut destination: Destination,
        db: Option<u32>,
        on_existing: OnExisting,
    ) -> Result<Self, String> {
        destination.select(db.unwrap_or(0))?;
        let evicted_before =
            destination.servers().into_iter().map(evicted_keys).collect::<Result<_, _>>()?;
        Ok(Self {
            destination,
            on_existing,
            db,
            source_db: None,
            evicted_before,
            written: 0,
            skipped: 0,
            expired: 0,
        })
    }

    /// Whether all keys go into one database.
    pub(super) fn has_one_database(&self) -> bool {
        self.db.is_some()
    }

    pub(super) fn destination(&mut self) -> &mut Destination {
        &mut self.destination
    }

    /// Fails if a node has evicted keys since the import began, or is about to.
    pub(super) fn check_evictions(&mut self) -> Result<(), String> {
        let mut servers = self.destination.servers().into_iter();
        servers.try_for_each(|server| Self::check_server(server, &self.evicted_before))
    }

    fn check_server(
        server: &mut Server,
        evicted_before: &BTreeMap<String, u64>,
    ) -> Result<(), String> {
        let (memory, (id, evicted)) = (server.info("memory")?, evicted_keys(server)?);
        let evicts = !memory.0.contains("maxmemory_policy:noeviction");
        let is_over_limit = (1..memory.number("used_memory")).contains(&memory.number("maxmemory"));
        let advice = "so imported keys may be missing: raise maxmemory and import again";
        match evicted.saturating_sub(evicted_before.get(&id).copied().unwrap_or(0)) {
            0 if evicts && is_over_limit => {
                Err(format!("the node is above maxmemory and evicts keys, {advice}"))
            }
            0 => Ok(()),
            evicted => Err(format!(
                "the node has evicted {} during the import, {advice}",
                counted(evicted)
            )),
        }
    }

    /// Loads libraries of functions, and returns how many are new or replaced.
    pub(super) fn load_libraries(&mut self, codes: &[Vec<u8>]) -> Result<usize, String> {
        let mut loaded = 0;
        for code in codes {
            let mut load = redis::cmd("FUNCTION");
            load.arg("LOAD")
                .arg((self.on_existing == OnExisting::Replace).then_some("REPLACE"))
                .arg(&code[..]);
            let mut is_loaded = false;
            for server in self.destination.servers() {
                match server.ask_one(load.clone()) {
                    Ok(_) => is_loaded = true,
                    Err(why)
                        if self.on_existing == OnExisting::Skip
                            && why.contains("' already exists") => {}
                    Err(why) => return Err(why),
                }
            }
            loaded += usize::from(is_loaded);
        }
        Ok(loaded)
    }

    /// Writes some keys.
    pub(super) fn write(&mut self, entries: &[Entry]) -> Result<(), String> {
        for entries in entries.chunk_by(|a, b| a.db == b.db) {
            let source_db = entries[0].db;
            if self.db.is_some() && *self.source_db.get_or_insert(source_db) != source_db {
                return Err(SEVERAL_DATABASES.into());
            }
            let db = self.db.unwrap_or(source_db);
            self.destination.select(db)?;
            self.write_to_selected(db, entries)?;
        }
        Ok(())
    }

    fn write_to_selected(&mut self, db: u32, entries: &[Entry]) -> Result<(), String> {
        let existing = self.existing(entries)?;
        let (mut units, now) = (Vec::new(), now());
        let mut in_the_way = None;
        for (entry, exists) in entries.iter().zip(existing) {
            match self.on_existing {
                OnExisting::Stop if exists => {
                    in_the_way = Some(&entry.key);
                    break;
                }
                OnExisting::Skip if exists => self.skipped += 1,
                _ if entry.expires.is_some_and(|at| at <= now) => self.expired += 1,
                _ => {
                    let mut commands = Pipeline::new();
                    put(&mut commands, entry, self.on_existing == OnExisting::Replace);
                    units.push(Unit {
                        slot: Some(slot_of(&entry.key)),
                        commands: commands.cmd_iter().cloned().collect(),
                    });
                }
            }
        }
        self.written += self.destination.run(&units)?.len() as u64;
        let Some(key) = in_the_way else { return Ok(()) };
        Err(format!(
            "{} exists in database {}: use --replace to overwrite existing keys, or --skip to \
             keep them",
            String::from_utf8_lossy(key),
            db
        ))
    }

    /// Whether each key exists on the target.
    fn existing(&mut self, entries: &[Entry]) -> Result<Vec<bool>, String> {
        if self.on_existing == OnExisting::Replace {
            return Ok(vec![false; entries.len()]);
        }
        let exists = |Entry { key, .. }: &Entry| Unit {
            slot: Some(slot_of(key)),
            commands: vec![redis::cmd("EXISTS").arg(&key[..]).clone()],
        };
        let replies = self.destination.run(&entries.iter().map(exists).collect::<Vec<_>>())?;
        Ok(replies.into_iter().map(|reply| reply != Value::Int(0)).collect())
    }
}

/// A server's run id, and how many keys it has evicted.
fn evicted_keys(server: &mut Server) -> Result<(String, u64), String> {
    let id = server.info("server")?.field("run_id").unwrap_or_default().to_owned();
    Ok((id, server.info("stats")?.number("evicted_keys")))
}

/// Appends the commands that write a key.
fn put(commands: &mut Pipeline, entry: &Entry, replace: bool) {
    let key = &entry.key[..];
    if let Held::String(value) = &entry.value {
        let set = commands.cmd("SET").arg(key).arg(&value[..]);
        if let Some(UnixMs(at)) = entry.expires {
            set.arg("PXAT").arg(at);
        }
        return;
    }
    commands.cmd("MULTI");
    if replace {
        commands.cmd("DEL").arg(key);
    }
    match &entry.value {
        Held::List(items) => add(commands, "RPUSH", key, items, |out, item| {
            out.arg(&item[..]);
        }),
        Held::Set(items) => add(commands, "SADD", key, items, |out, item| {
            out.arg(&item[..]);
        }),
        Held::SortedSet(members) => add(commands, "ZADD", key, members, |out, (score, member)| {
            out.arg(score.to_string()).arg(&member[..]);
        }),
        Held::Hash(fields) => {
            add(commands, "HSET", key, fields, |out, (field, value, _)| {
                out.arg(&field[..]).arg(&value[..]);
            });
            for (field, _, expires) in fields {
                if let Some(UnixMs(at)) = expires {
                    let expire = commands.cmd("HPEXPIREAT").arg(key).arg(*at);
                    expire.arg("FIELDS").arg(1).arg(&field[..]);
                }
            }
        }
        Held::Stream(stream) => {
            commands.cmd("RESTORE").arg(key).arg(0).arg(&stream_payload(stream)[..]);
        }
        Held::Sketch(kind, buffer) => {
            commands.cmd("RESTORE").arg(key).arg(0).arg(&sketch_payload(*kind, buffer)[..]);
        }
        Held::String(_) | Held::Foreign(_) => {}
    }
    if let Some(UnixMs(at)) = entry.expires {
        commands.cmd("PEXPIREAT").arg(key).arg(at);
    }
    commands.cmd("EXEC");
}

fn add<T>(
    commands: &mut Pipeline,
    name: &str,
    key: &[u8],
    items: &[T],
    each: impl Fn(&mut Pipeline, &T),
) {
    for items in items.chunks(ITEMS_AT_ONCE) {
        let out = commands.cmd(name).arg(key);
        items.iter().for_each(|item| each(out, item));
    }
}
