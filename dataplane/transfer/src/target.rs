//! Writes imported keys to a node or cluster.
//!
//! A collection and its expiry are written in one transaction, so no client sees a partial value
//! and no key is left without its TTL. Only if the target has no room for that transaction is a
//! new key written in pieces.

use std::collections::BTreeMap;

use base::slot::slot_of;
use redis::Value;
use store::rdb::{self, Entry};

use super::destination::{Attempt, Destination, Unit};
use super::expiry_hold::ExpiryHold;
use super::flush_guard::announce;
use super::pieces::{LargeKeyWriter, WriteError, queued_bytes};
use super::server::{MEMORY_TIMEOUT, Server};
use crate::counts::keys as counted;
use crate::now;
use crate::restore::encode::{key_commands, piece_commands, restore_command};
use crate::restore::words::{Words, words};

/// The default `proto-max-bulk-len`.
const DEFAULT_MAX_ARGUMENT_BYTES: usize = 512 << 20;
/// Size above which a key is written in pieces if the target refuses its transaction.
const LARGE_KEY_BYTES: usize = 1 << 20;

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
    /// The size of a transaction above which the target closes the connection.
    max_transaction_bytes: usize,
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
        let limit = lowest_limit(&mut destination, "proto-max-bulk-len")?;
        let client_limit = lowest_limit(&mut destination, "maxmemory-clients")?;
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
            max_transaction_bytes: client_limit.unwrap_or(usize::MAX),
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
                match server.query_when_room(&load) {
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
                    let commands = self.commands_of(entry);
                    let commands = self.prepare(entry, commands, hold.as_deref_mut())?;
                    if is_large(entry, &commands) {
                        self.write_large(entry, commands, hold.as_deref_mut())?;
                    } else {
                        units.push(Unit::atomic(Some(slot_of(&entry.key)), commands));
                    }
                }
            }
        }

        let count = units.len() as u64;
        self.destination.run_when_room(units)?;
        self.written += count;

        let Some(key) = conflicting_key else { return Ok(()) };
        Err(format!(
            "{} exists in database {}: use --replace to overwrite existing keys, or --skip to \
             keep them",
            String::from_utf8_lossy(key),
            db
        ))
    }

    /// Encodes the commands that write a key in one transaction.
    fn commands_of(&mut self, entry: &Entry) -> Vec<Words> {
        let limit = self.max_argument_bytes;
        let replace = self.on_existing == OnExisting::Replace;

        let restore = restore_command(entry, replace, limit);
        match restore.filter(|_| self.probe_restore(&entry.key)) {
            Some(restore) => vec![restore],
            None => key_commands(entry, replace, limit),
        }
    }

    /// Adapts a key's commands to the target. Fails if one of them would make the server close the
    /// connection.
    fn prepare(
        &self,
        entry: &Entry,
        mut commands: Vec<Words>,
        hold: Option<&mut ExpiryHold>,
    ) -> Result<Vec<Words>, String> {
        commands.retain(|command| self.has_items || command[0] != b"CL.SETMETA");
        if let Some(hold) = hold {
            for command in &mut commands {
                hold.apply(command);
            }
        }

        let limit = self.max_argument_bytes;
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

    /// Writes and counts a large key: in one transaction if the target has room, otherwise in pieces.
    fn write_large(
        &mut self,
        entry: &Entry,
        whole: Vec<Words>,
        hold: Option<&mut ExpiryHold>,
    ) -> Result<(), String> {
        if self.large_key_writer(&entry.key).write_whole(whole)? {
            self.written += 1;
            return Ok(());
        }

        let expires = entry.expires.filter(|_| hold.is_none());
        let commands = self.prepare(entry, piece_commands(entry), hold)?;
        let result = self.large_key_writer(&entry.key).write_pieces(commands);

        match result {
            Ok(()) => self.written += 1,
            Err(WriteError::Vanished) if expires.is_some_and(|at| at <= now()) => self.expired += 1,
            Err(WriteError::Vanished) => {
                return Err(format!(
                    "{:.100} is missing, since the target evicted or deleted it between its pieces",
                    String::from_utf8_lossy(&entry.key)
                ));
            }
            Err(WriteError::Failed(reason)) => return Err(reason),
        }
        Ok(())
    }

    fn large_key_writer<'a>(
        &'a mut self,
        key: &'a [u8],
    ) -> LargeKeyWriter<'a, impl FnMut(Vec<Words>) -> Result<Attempt, String>> {
        let slot = slot_of(key);

        LargeKeyWriter {
            key,
            max_transaction_bytes: self.max_transaction_bytes,
            memory_timeout: MEMORY_TIMEOUT,
            run: move |commands| self.destination.attempt(slot, commands),
        }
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

/// The lowest value of a limit among the target's servers, to which 0 means none.
fn lowest_limit(destination: &mut Destination, name: &str) -> Result<Option<usize>, String> {
    let limits = destination.servers().into_iter().map(|server| server.setting(name));
    let limits = limits.collect::<Result<Vec<_>, _>>()?;

    Ok(limits.into_iter().flatten().filter(|limit| *limit > 0).min())
}

/// Whether a key's `commands` may be worth dividing. A document or a sketch has only one.
fn is_large(entry: &Entry, commands: &[Words]) -> bool {
    !matches!(entry.value, rdb::Value::Json(_) | rdb::Value::Sketch(..))
        && commands.iter().map(queued_bytes).sum::<usize>() > LARGE_KEY_BYTES
}
