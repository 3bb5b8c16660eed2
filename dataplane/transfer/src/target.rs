//! Writes imported keys to a node or cluster.
//!
//! A collection and its expiry are written in one transaction, so no client sees a partial value
//! and no key is left without its TTL. Only a value too large for a transaction is written in
//! pieces.

use std::collections::BTreeMap;

use base::slot::slot_of;
use redis::Value;
use store::rdb::Entry;

use super::destination::{Destination, Unit};
use super::expiry_hold::ExpiryHold;
use super::flush_guard::announce;
use super::server::Server;
use crate::counts::keys as counted;
use crate::now;
use crate::restore::encode::{key_commands, restore_command};
use crate::restore::words::{Words, words};

/// The default `proto-max-bulk-len`.
const DEFAULT_MAX_ARGUMENT_BYTES: usize = 512 << 20;
/// Maximum size of a transaction, since a server queues at most 1 GiB. Larger keys are written
/// in pieces.
const MAX_TRANSACTION_BYTES: usize = 512 << 20;
/// Size of each pipeline of a key that is written in pieces.
const PIPELINE_BYTES: usize = 1 << 20;

/// Error message for a source with several databases when the target URL selects a single database.
pub const SEVERAL_DATABASES: &str = "the source has keys in several databases, and --to names one: remove the \
     number from --to, or select one database of the source";

/// How the import treats a key that exists on the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnExisting {
    /// Keep the key and stop the import.
    Stop,
    /// Keep the key and continue.
    Skip,
    /// Overwrite the key.
    Replace,
}

/// The write side of an import, with its counters.
pub struct Target {
    destination: Destination,
    on_existing: OnExisting,
    /// The lowest `proto-max-bulk-len` of the target's servers.
    max_argument_bytes: usize,
    /// Whether the target can store the memcached metadata of strings.
    has_items: bool,
    /// Whether the target allows RESTORE; `None` until a key has an idle time or an LFU counter.
    allows_restore: Option<bool>,
    /// The database that gets all keys, if the URL names one.
    db: Option<u32>,
    /// The source database of the first key.
    source_db: Option<u32>,
    /// Each server's count of evicted keys at the start of the import, by its run ID.
    evicted_before: BTreeMap<String, u64>,
    /// Number of keys written to the target.
    pub written: u64,
    /// Number of keys skipped because they exist on the target.
    pub skipped: u64,
    /// Number of keys skipped because they had expired.
    pub expired: u64,
}

impl Target {
    /// Creates a writer of keys. With `db`, it writes to that database.
    pub fn new(
        mut destination: Destination,
        db: Option<u32>,
        on_existing: OnExisting,
    ) -> Result<Self, String> {
        destination.select(db.unwrap_or(0))?;
        announce(&mut destination)?;
        let evicted_before =
            destination.servers().into_iter().map(evicted_keys).collect::<Result<_, _>>()?;
        let limits = destination.servers().into_iter().map(Server::max_argument_bytes);
        let limit = limits.collect::<Result<Vec<_>, _>>()?.into_iter().flatten().min();
        let mut has_items = true;
        for server in destination.servers() {
            has_items &= server.has_command("CL.SETMETA").unwrap_or(false);
        }
        Ok(Self {
            destination,
            on_existing,
            has_items,
            allows_restore: None,
            max_argument_bytes: limit.unwrap_or(DEFAULT_MAX_ARGUMENT_BYTES),
            db,
            source_db: None,
            evicted_before,
            written: 0,
            skipped: 0,
            expired: 0,
        })
    }

    /// Whether the target URL names a database, which then receives all imported keys.
    pub fn has_one_database(&self) -> bool {
        self.db.is_some()
    }

    /// The connections that the keys are written to.
    pub fn destination(&mut self) -> &mut Destination {
        &mut self.destination
    }

    /// Fails if a node has evicted keys since the import began, or is about to.
    pub fn check_evictions(&mut self) -> Result<(), String> {
        let mut servers = self.destination.servers().into_iter();
        servers.try_for_each(|server| Self::check_server(server, &self.evicted_before))
    }

    fn check_server(
        server: &mut Server,
        evicted_before: &BTreeMap<String, u64>,
    ) -> Result<(), String> {
        let (memory, (id, evicted)) = (server.info("memory")?, evicted_keys(server)?);
        let evicts = !memory.0.contains("maxmemory_policy:noeviction");
        let counted_bytes =
            memory.number("used_memory").saturating_sub(memory.number("mem_not_counted_for_evict"));
        let is_over_limit = (1..counted_bytes).contains(&memory.number("maxmemory"));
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
    pub fn load_libraries(&mut self, codes: &[Vec<u8>]) -> Result<usize, String> {
        let mut loaded = 0;
        for code in codes {
            let mut load = redis::cmd("FUNCTION");
            load.arg("LOAD")
                .arg((self.on_existing == OnExisting::Replace).then_some("REPLACE"))
                .arg(&code[..]);
            let mut is_loaded = false;
            for server in self.destination.servers() {
                match server.query_one(load.clone()) {
                    Ok(_) => is_loaded = true,
                    Err(reason)
                        if self.on_existing == OnExisting::Skip
                            && reason.contains("' already exists") => {}
                    Err(reason) => return Err(reason),
                }
            }
            loaded += usize::from(is_loaded);
        }
        Ok(loaded)
    }

    /// Writes a batch of keys. With `hold` (`--follow`), their expiry times are postponed until the
    /// import ends, and expired keys are written too.
    pub fn write(
        &mut self,
        entries: &[Entry],
        mut hold: Option<&mut ExpiryHold>,
    ) -> Result<(), String> {
        for entries in entries.chunk_by(|a, b| a.db == b.db) {
            let source_db = entries[0].db;
            if self.db.is_some() && *self.source_db.get_or_insert(source_db) != source_db {
                return Err(SEVERAL_DATABASES.into());
            }
            let db = self.db.unwrap_or(source_db);
            self.destination.select(db)?;
            self.write_to_selected(db, entries, hold.as_deref_mut())?;
        }
        Ok(())
    }

    fn write_to_selected(
        &mut self,
        db: u32,
        entries: &[Entry],
        mut hold: Option<&mut ExpiryHold>,
    ) -> Result<(), String> {
        let existing = self.existing(entries)?;
        let (mut units, now) = (Vec::new(), now());
        let mut conflicting_key = None;
        for (entry, exists) in entries.iter().zip(existing) {
            match self.on_existing {
                OnExisting::Stop if exists => {
                    conflicting_key = Some(&entry.key);
                    break;
                }
                OnExisting::Skip if exists => self.skipped += 1,
                _ if hold.is_none() && entry.expires.is_some_and(|at| at <= now) => {
                    self.expired += 1
                }
                _ => {
                    let mut commands = self.commands_of(entry)?;
                    if let Some(hold) = &mut hold {
                        commands.iter_mut().for_each(|command| hold.apply(command));
                    }
                    if commands.iter().map(queued_bytes).sum::<usize>() <= MAX_TRANSACTION_BYTES {
                        units.push(Unit::atomic(Some(slot_of(&entry.key)), commands));
                    } else {
                        self.write_in_pieces(&entry.key, commands)?;
                    }
                }
            }
        }
        self.written += self.destination.run(&units)?.len() as u64;
        let Some(key) = conflicting_key else { return Ok(()) };
        Err(format!(
            "{} exists in database {}: use --replace to overwrite existing keys, or --skip to \
             keep them",
            String::from_utf8_lossy(key),
            db
        ))
    }

    /// Encodes the commands that write a key. Fails if one of them would make the server close the
    /// connection.
    fn commands_of(&mut self, entry: &Entry) -> Result<Vec<Words>, String> {
        let limit = self.max_argument_bytes;
        let replace = self.on_existing == OnExisting::Replace;

        let restore = restore_command(entry, replace, limit);
        let mut commands = match restore.filter(|_| self.probe_restore(&entry.key)) {
            Some(restore) => vec![restore],
            None => key_commands(entry, replace, limit),
        };
        commands.retain(|command| self.has_items || command[0] != b"CL.SETMETA");
        match commands.iter().flatten().map(Vec::len).find(|len| *len > limit) {
            None => Ok(commands),
            Some(len) => Err(format!(
                "{:.100} has a part of {len} bytes, above the target's proto-max-bulk-len of {limit}",
                String::from_utf8_lossy(&entry.key)
            )),
        }
    }

    /// Tries a RESTORE that fails in any case, because of its TTL. Hosted servers and ACL users often
    /// lack that command, and then only lose the usage of their keys.
    fn probe_restore(&mut self, key: &[u8]) -> bool {
        *self.allows_restore.get_or_insert_with(|| {
            let mut probe = redis::cmd("RESTORE");
            probe.arg(key).arg(-1).arg("").arg("REPLACE");

            let mut servers = self.destination.servers().into_iter();
            servers
                .any(|it| it.query_one(probe.clone()).is_err_and(|it| it.contains("Invalid TTL")))
        })
    }

    fn write_in_pieces(&mut self, key: &[u8], commands: Vec<Words>) -> Result<(), String> {
        let needed_order = std::mem::replace(&mut self.destination.needs_order, true);
        let (mut units, mut bytes, count) = (Vec::new(), 0, commands.len());
        for (n, command) in (1..).zip(commands) {
            bytes += queued_bytes(&command);
            units.push(Unit::atomic(Some(slot_of(key)), vec![command]));
            if bytes >= PIPELINE_BYTES || n == count {
                self.destination.run(&std::mem::take(&mut units)).map_err(|error| {
                    format!("{error}\n{:.100} is incomplete", String::from_utf8_lossy(key))
                })?;
                bytes = 0;
            }
        }
        self.destination.needs_order = needed_order;
        self.written += 1;
        Ok(())
    }

    /// Whether each key exists on the target.
    fn existing(&mut self, entries: &[Entry]) -> Result<Vec<bool>, String> {
        if self.on_existing == OnExisting::Replace {
            return Ok(vec![false; entries.len()]);
        }
        let exists = |Entry { key, .. }: &Entry| {
            Unit::atomic(Some(slot_of(key)), vec![words(&[b"EXISTS", key])])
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

/// An estimate of the memory that a server needs to queue `command` in a transaction.
fn queued_bytes(command: &Words) -> usize {
    256 + command.iter().map(|word| word.len() + 16).sum::<usize>()
}
