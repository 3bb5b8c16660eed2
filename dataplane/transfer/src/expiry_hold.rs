//! Keeps the target of `import --follow` from expiring keys and hash fields by its own clock.
//!
//! The target lags behind the source, so a key could expire there before the write that renews it
//! arrives. Like a replica, it must wait for the source's DEL instead. Every expiry time is
//! therefore written with a large offset, which is removed when the import ends. Such "held" expiry
//! times are recognized by their key and their range.

use std::collections::HashSet;
use std::hash::BuildHasher;

use base::slot::slot_of;
use redis::Value;

use super::address::Address;
use super::destination::{Destination, Unit};
use super::server::{Server, strings};
use crate::restore::words::{Words, is_any, number, text, words};

/// Offset added to expiry times to postpone them during an import: about 1,600 years, within the
/// range that Redis allows for hash fields.
const OFFSET_MS: u64 = 50_000_000_000_000;
/// Largest expiry time or TTL, in milliseconds, that an import postpones by adding a large offset.
/// Larger values lie after the year 2096, and need no postponing.
const MAX_HELD_MS: u64 = 4_000_000_000_000;
/// Maximum fields in one HPEXPIRETIME.
const COMMAND_FIELDS: usize = 1_000;

/// Returns the real expiry time, if the PEXPIRETIME `reply` is one that the import has postponed by
/// adding its offset.
fn real_time(reply: &Value) -> Option<u64> {
    let Value::Int(at) = reply else { return None };
    // A relative TTL has had the current time added.
    u64::try_from(*at).ok()?.checked_sub(OFFSET_MS).filter(|at| *at < 2 * MAX_HELD_MS)
}

/// The index of the argument with a command's expiry time or TTL, and its unit in milliseconds.
fn expiry_argument(command: &Words) -> Option<(usize, u64)> {
    let option = |first: usize| {
        let options = command.iter().enumerate().skip(first);
        let mut options = options.take_while(|(_, word)| !is_any(word, &["FIELDS"]));
        options.find_map(|(at, word)| match &word.to_ascii_uppercase()[..] {
            b"EX" | b"EXAT" => Some((at + 1, 1_000)),
            b"PX" | b"PXAT" => Some((at + 1, 1)),
            _ => None,
        })
    };
    match &command[0].to_ascii_uppercase()[..] {
        b"EXPIRE" | b"EXPIREAT" | b"HEXPIRE" | b"HEXPIREAT" | b"SETEX" => Some((2, 1_000)),
        b"PEXPIRE" | b"PEXPIREAT" | b"HPEXPIRE" | b"HPEXPIREAT" | b"PSETEX" => Some((2, 1)),
        b"RESTORE" if command.get(2)? != b"0" => Some((2, 1)),
        b"GETEX" | b"HGETEX" | b"HSETEX" => option(2),
        b"SET" => option(3),
        b"MSETEX" => option((number(command.get(1)?)? as usize).checked_mul(2)?.checked_add(2)?),
        _ => None,
    }
}

/// Tracks the expiry times that an import has postponed by adding an offset.
#[derive(Default)]
pub struct ExpiryHold {
    has_keys: bool,
    has_fields: bool,
    /// Hashes of the keys whose expiry this import has postponed. Only these are restored: other
    /// keys on the target with such a late expiry may belong to another import, or may really
    /// expire that late.
    keys: HashSet<u64>,
}

impl ExpiryHold {
    /// Postpones the expiry time of `command`, if it has one, by adding the import's offset.
    pub(super) fn apply(&mut self, command: &mut Words) {
        if let [name, from, to, ..] = &command[..]
            && is_any(name, &["RENAME", "RENAMENX", "COPY"])
            && self.holds(from)
        {
            self.record(to);
        }
        let Some((at, unit)) = expiry_argument(command) else { return };
        let value = command.get(at).and_then(|value| number(value));
        let Some(value) = value.filter(|value| *value < MAX_HELD_MS / unit) else { return };
        command[at] = text(value + OFFSET_MS / unit);
        match command[0][0].to_ascii_uppercase() {
            b'H' => self.has_fields = true,
            _ => self.has_keys = true,
        }
        if is_any(&command[0], &["MSETEX"]) {
            let count = number(&command[1]).unwrap_or(0) as usize;
            command[2..].iter().step_by(2).take(count).for_each(|key| self.record(key));
        } else {
            self.record(&command[1]);
        }
    }

    fn record(&mut self, key: &[u8]) {
        self.keys.insert(self.keys.hasher().hash_one(key));
    }

    fn holds(&self, key: &[u8]) -> bool {
        self.keys.contains(&self.keys.hasher().hash_one(key))
    }

    /// Restores the real expiry times of all postponed keys and fields on the server or cluster at
    /// `address`. Uses new connections, since a broken one may have ended the import.
    pub(super) fn release(&self, address: &Address) -> Result<(), String> {
        if !self.has_keys && !self.has_fields {
            return Ok(());
        }
        let mut destination = Destination::connect(address)?;
        // A scan misses keys that move between primaries, so it is repeated until none has moved.
        loop {
            let versions = slots_versions(address)?;
            for server in Server::connect_all(address)? {
                self.release_server(server, &mut destination)?;
            }
            if slots_versions(address)? == versions {
                return Ok(());
            }
        }
    }

    fn release_server(
        &self,
        mut server: Server,
        destination: &mut Destination,
    ) -> Result<(), String> {
        for (db, _) in server.databases()? {
            server.select(db)?;
            destination.select(db)?;
            let mut cursor = b"0".to_vec();
            loop {
                let mut keys = server.scan(&mut cursor)?;
                keys.retain(|key| self.holds(key));
                if self.has_keys {
                    release_keys(destination, &keys)?;
                }
                if self.has_fields {
                    release_fields(destination, &keys)?;
                }
                if cursor == b"0" {
                    break;
                }
            }
        }
        Ok(())
    }
}

fn slots_versions(address: &Address) -> Result<Vec<u64>, String> {
    Server::connect_all(address)?.iter_mut().map(Server::slots_version).collect()
}

/// Runs commands on the import's target, routing each by its first argument, which must be its key.
fn run(
    destination: &mut Destination,
    commands: impl Iterator<Item = Words>,
) -> Result<Vec<Value>, String> {
    let unit = |command: Words| Unit::atomic(Some(slot_of(&command[1])), vec![command]);
    destination.run(&commands.map(unit).collect::<Vec<_>>())
}

fn release_keys(destination: &mut Destination, keys: &[Vec<u8>]) -> Result<(), String> {
    let times = run(destination, keys.iter().map(|key| words(&[b"PEXPIRETIME", key])))?;
    let commands = keys.iter().zip(&times).filter_map(|(key, time)| {
        Some(words(&[b"PEXPIREAT", key, &text(real_time(time)?), b"XX"]))
    });
    run(destination, commands).map(drop)
}

fn release_fields(destination: &mut Destination, keys: &[Vec<u8>]) -> Result<(), String> {
    let types = run(destination, keys.iter().map(|key| words(&[b"TYPE", key])))?;
    let is_hash = |kind: &Value| matches!(kind, Value::SimpleString(name) if name == "hash");
    let hashes: Vec<_> = keys.iter().zip(&types).filter(|(_, kind)| is_hash(kind)).collect();
    let names = run(destination, hashes.iter().map(|(key, _)| words(&[b"HKEYS", key])))?;
    let names: Vec<_> = names.into_iter().map(|names| strings(names).unwrap_or_default()).collect();
    let chunks = hashes.iter().zip(&names).flat_map(|((key, _), names)| {
        names.chunks(COMMAND_FIELDS).map(move |fields| (*key, fields))
    });
    let queries = chunks.clone().map(|(key, fields)| {
        [&words(&[b"HPEXPIRETIME", key, b"FIELDS", &text(fields.len())]), fields].concat()
    });
    let times = run(destination, queries)?;
    let commands = chunks.zip(&times).flat_map(|((key, fields), times)| {
        fields.iter().zip(times.as_sequence().unwrap_or_default()).filter_map(|(field, time)| {
            let at = text(real_time(time)?);
            Some(words(&[b"HPEXPIREAT", key, &at, b"XX", b"FIELDS", b"1", field]))
        })
    });
    run(destination, commands).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::restore::words::changed_line;

    #[test]
    fn only_expiry_arguments_get_the_offset() {
        for (line, expected) in [
            ("set ex px pxat 7", "set ex px pxat 50000000000007"),
            ("SET k 7 EX 7", "SET k 7 EX 50000000007"),
            ("SETEX k 7 7", "SETEX k 50000000007 7"),
            ("MSETEX 1 px 7 PX 7", "MSETEX 1 px 7 PX 50000000000007"),
            ("HSETEX k PXAT 7 FIELDS 1 a 7", "HSETEX k PXAT 50000000000007 FIELDS 1 a 7"),
            ("RESTORE k 7 x ABSTTL", "RESTORE k 50000000000007 x ABSTTL"),
        ] {
            assert_eq!(changed_line(line, |it| ExpiryHold::default().apply(it)), expected);
        }
        for line in [
            "SET ex 7",
            "HSETEX k FIELDS 1 px 7",
            "RESTORE k 0 x",
            "PEXPIREAT k 9223372036854775807",
            "EXPIRE k",
        ] {
            assert_eq!(changed_line(line, |it| ExpiryHold::default().apply(it)), line);
        }
    }

    #[test]
    fn only_keys_that_this_import_has_held_are_released() {
        let mut hold = ExpiryHold::default();
        for line in [
            "SET a 1 EX 7",
            "RENAME a b",
            "COPY b c DB 1",
            "MSETEX 2 d x e y PX 7",
            "HPEXPIREAT f 7 FIELDS 1 x",
            "SET far 1 EX 50000000000",
            "RENAME far other",
        ] {
            changed_line(line, |it| hold.apply(it));
        }
        assert!(["a", "b", "c", "d", "e", "f"].iter().all(|key| hold.holds(key.as_bytes())));
        assert!(!["far", "other", "x", "PX"].iter().any(|key| hold.holds(key.as_bytes())));
    }

    #[test]
    fn only_held_times_are_released() {
        let real = [-2, -1, 1_800_000_000_000, 51_800_000_000_000, i64::MAX]
            .map(|at| real_time(&Value::Int(at)));
        assert_eq!(real, [None, None, None, Some(1_800_000_000_000), None]);
    }
}
