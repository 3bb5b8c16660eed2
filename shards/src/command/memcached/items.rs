//! The operations on memcached items that the text, meta and binary commands share, and the Redis
//! commands CL.GETMETA and CL.SETMETA, which read and set an item's metadata.

use store::notify::EventClass;
use store::stats::MemcachedStat;
use store::{Expiry, Item, ItemMeta, Key, NewValue, OutOfMemory};

use super::parse;
use crate::command::working_memory::ask;
use crate::command::{Availability, CommandError, Context};
use crate::time::UnixMs;

/// Maximum `exptime` that counts as seconds from now. Larger values are Unix times.
const MAX_RELATIVE_SECONDS: i64 = 30 * 24 * 60 * 60;

/// Why a memcached operation failed without changing anything.
#[derive(Debug)]
pub(super) enum Failure {
    NotFound,
    /// The item's CAS token does not match the request's.
    Exists,
    /// The item's presence or absence rules out the storage command, as with `add` for an existing
    /// key or `replace` for a missing one.
    NotStored,
    NotNumeric,
    TooLarge,
    OutOfMemory,
    /// The node is loading, or cannot take the write.
    Unavailable(String),
}

impl From<OutOfMemory> for Failure {
    fn from(_: OutOfMemory) -> Self {
        Self::OutOfMemory
    }
}

impl From<CommandError> for Failure {
    fn from(error: CommandError) -> Self {
        Self::Unavailable(error.text())
    }
}

/// The mode of a memcached storage command, such as `set`, `add` or `append`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    Set,
    Add,
    Replace,
    Append,
    Prepend,
}

impl Mode {
    /// Whether the new value is appended or prepended to the old one.
    pub(super) fn joins(self) -> bool {
        matches!(self, Self::Append | Self::Prepend)
    }
}

/// The CAS token that a standby reports for an item without one, since it cannot store a new token.
/// It matches no item, and fits the signed integers of some clients.
pub(super) const UNMATCHED_CAS: u64 = i64::MAX as u64;

/// The CAS token that a write gives its item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NewCas {
    /// The item gets no CAS token until a client requests one.
    Lazy,
    Fresh,
    Given(u64),
}

/// A storage request without its key and value.
#[derive(Clone, Copy, Debug)]
pub(super) struct Storage {
    pub(super) mode: Mode,
    pub(super) flags: u32,
    pub(super) expiry: Expiry,
    /// The CAS token that the item must have.
    pub(super) compare: Option<u64>,
    pub(super) cas: NewCas,
    /// The value length that the client declared. A value that is too large, or has no room, is
    /// discarded before it reaches the command.
    pub(super) len: usize,
}

/// An increment or decrement.
#[derive(Clone, Copy, Debug)]
pub(super) struct Arithmetic {
    pub(super) is_increment: bool,
    pub(super) delta: u64,
    /// The value and the expiry with which a missing item is created.
    pub(super) initial: Option<(u64, Expiry)>,
    pub(super) compare: Option<u64>,
    pub(super) cas: NewCas,
}

/// Compares an item's CAS token with `compare`. An item without a token has been modified since any
/// client last read its token.
fn check_cas(meta: ItemMeta, compare: Option<u64>) -> Result<(), Failure> {
    if compare.is_some_and(|cas| cas != meta.cas || cas == 0) {
        Err(Failure::Exists)
    } else {
        Ok(())
    }
}

impl Context<'_> {
    pub(super) fn count(&self, stat: MemcachedStat) {
        self.shard.stats.memcached.of(stat).add(1);
    }

    /// Converts a memcached `exptime`, which is relative seconds or a Unix time, to the item's
    /// expiry.
    pub(super) fn item_expiry(&self, exptime: i64) -> Expiry {
        match exptime {
            0 => Expiry::Never,
            ..0 => Expiry::At(UnixMs(0)),
            1..=MAX_RELATIVE_SECONDS => {
                Expiry::At(UnixMs(self.start_time().unix_ms().0 + exptime as u64 * 1_000))
            }
            _ => Expiry::At(UnixMs(exptime as u64 * 1_000)),
        }
    }

    /// Looks up a memcached item without updating the access statistics used for eviction.
    pub(super) fn peek_item(&mut self, key: Key<'_>) -> Option<Item<'_>> {
        self.shard.store.item(self.session.db, key, self.now, false)
    }

    #[inline]
    pub(super) fn check_readable(&self) -> Result<(), Failure> {
        match self.shard.availability {
            Availability::Loading => Ok(self.shard.check_writable()?),
            _ => Ok(()),
        }
    }

    /// Fails unless a new value of `len` bytes may be stored. Evicts keys if that is necessary.
    pub(super) fn make_room(&mut self, len: usize) -> Result<(), Failure> {
        self.shard.check_writable()?;
        if !self.shard.has_room_for_value(len, self.now) {
            self.shard.stats.refused_out_of_memory.add(1);
            return Err(Failure::OutOfMemory);
        }
        Ok(())
    }

    pub(super) fn new_cas(&mut self, cas: NewCas) -> u64 {
        match cas {
            NewCas::Lazy => 0,
            NewCas::Fresh => self.shard.store.next_cas(self.now),
            NewCas::Given(cas) => cas,
        }
    }

    pub(super) fn set_item_meta(&mut self, key: Key<'_>, meta: ItemMeta) -> Result<(), Failure> {
        self.shard.check_writable()?;
        self.shard.check_new_formats()?;
        Ok(self.shard.store.set_meta(self.session.db, key, meta, self.now)?)
    }

    /// Gives an item a CAS token if it has none.
    pub(super) fn ensure_cas(&mut self, key: Key<'_>) -> Result<(), Failure> {
        match self.peek_item(key).map(|item| item.meta) {
            Some(meta) if meta.cas == 0 => {
                let cas = self.new_cas(NewCas::Fresh);
                self.set_item_meta(key, ItemMeta { cas, ..meta })
            }
            _ => Ok(()),
        }
    }

    /// Replaces any value of the key. An expiry time in the past removes the key.
    pub(super) fn put_item(
        &mut self,
        key: Key<'_>,
        value: &[u8],
        expiry: Expiry,
        meta: ItemMeta,
    ) -> Result<(), Failure> {
        let (db, now) = (self.session.db, self.now);
        if matches!(expiry, Expiry::At(at) if at <= now.unix_ms()) {
            self.shard.store.remove(db, key, now);
            return Ok(());
        }
        if !meta.is_empty() {
            self.shard.check_new_formats()?;
        }
        self.shard.store.set(db, key, NewValue::Bytes(value), expiry, now)?;
        if !meta.is_empty() && self.shard.store.set_meta(db, key, meta, now).is_err() {
            // Clients would decode the value with other flags.
            self.shard.store.remove(db, key, now);
            return Err(Failure::OutOfMemory);
        }
        self.notify(key, EventClass::String, "set");
        Ok(())
    }

    /// Executes a storage command, and returns the item's new CAS token.
    pub(super) fn store_item(
        &mut self,
        key: Key<'_>,
        value: &[u8],
        storage: Storage,
    ) -> Result<u64, Failure> {
        let Storage { mode, flags, expiry, compare, cas, len } = storage;
        self.count(MemcachedStat::Sets);
        let max = self.shard.settings.memcached.max_item_bytes as usize;
        let admitted = if value.len() == len {
            self.make_room(len)
        } else if len > max {
            Err(Failure::TooLarge)
        } else {
            self.shard.stats.refused_client_memory.add(1);
            Err(Failure::OutOfMemory)
        };
        if admitted.is_err() && mode == Mode::Set && compare.is_none() {
            // As in memcached, a failed `set` leaves no outdated value behind.
            if self.shard.check_writable().is_ok() && self.peek_item(key).is_some() {
                self.shard.store.remove(self.session.db, key, self.now);
            }
        }
        admitted?;
        let cas = self.new_cas(cas);
        if mode != Mode::Set || compare.is_some() {
            self.check_condition(key, mode, compare)?;
        }
        let copies = 1 + self.shard.copies_of_writes();
        match mode.joins().then(|| self.peek_item(key)).flatten() {
            Some(old) if old.value.bytes().len() + len > max => return Err(Failure::NotStored),
            Some(Item { value: old, meta, .. }) => {
                ask(copies * (old.bytes().len() + len)).map_err(|_| Failure::OutOfMemory)?;

                let joined =
                    if mode == Mode::Append { [old.bytes(), value] } else { [value, old.bytes()] }
                        .concat();
                self.put_item(
                    key,
                    &joined,
                    Expiry::Keep,
                    ItemMeta { flags: meta.flags, cas, state: 0 },
                )?;
            }
            None => self.put_item(key, value, expiry, ItemMeta { flags, cas, state: 0 })?,
        }
        self.count(MemcachedStat::Items);
        Ok(cas)
    }

    fn check_condition(
        &mut self,
        key: Key<'_>,
        mode: Mode,
        compare: Option<u64>,
    ) -> Result<(), Failure> {
        if mode == Mode::Add {
            let is_free = self.shard.store.entry(self.session.db, key, self.now).is_none();
            return if is_free { Ok(()) } else { Err(Failure::NotStored) };
        }
        let outcome = match self.peek_item(key) {
            Some(item) => check_cas(item.meta, compare),
            None if compare.is_some() && !mode.joins() => Err(Failure::NotFound),
            None => Err(Failure::NotStored),
        };
        match outcome {
            _ if compare.is_none() => {}
            Ok(()) => self.count(MemcachedStat::CasHits),
            Err(Failure::Exists) => self.count(MemcachedStat::CasConflicts),
            Err(_) => self.count(MemcachedStat::CasMisses),
        }
        outcome
    }

    /// Checks that an item exists with the CAS token `compare`, as the first step of a deletion.
    pub(super) fn item_to_delete(
        &mut self,
        key: Key<'_>,
        compare: Option<u64>,
    ) -> Result<ItemMeta, Failure> {
        self.shard.check_writable()?;
        let meta = self.peek_item(key).map(|item| item.meta).ok_or(Failure::NotFound);
        let checked = meta.and_then(|meta| check_cas(meta, compare).map(|()| meta));
        self.count(if checked.is_ok() {
            MemcachedStat::DeleteHits
        } else {
            MemcachedStat::DeleteMisses
        });
        checked
    }

    pub(super) fn delete_item(
        &mut self,
        key: Key<'_>,
        compare: Option<u64>,
    ) -> Result<(), Failure> {
        self.item_to_delete(key, compare)?;
        self.shard.store.remove(self.session.db, key, self.now);
        Ok(())
    }

    /// Sets the expiry time of an item, which keeps its CAS token.
    pub(super) fn touch_item(&mut self, key: Key<'_>, expiry: Expiry) -> Result<(), Failure> {
        self.shard.check_writable()?;
        let meta = self.peek_item(key).map(|item| item.meta);
        self.count(if meta.is_some() {
            MemcachedStat::TouchHits
        } else {
            MemcachedStat::TouchMisses
        });
        let (meta, db, now) = (meta.ok_or(Failure::NotFound)?, self.session.db, self.now);
        let at = if let Expiry::At(at) = expiry { Some(at) } else { None };
        self.shard.store.set_expiry(db, key, at, now)?;
        self.notify(key, EventClass::Generic, if at.is_some() { "expire" } else { "persist" });
        Ok(self.shard.store.set_meta(db, key, meta, now)?)
    }

    /// Increments or decrements an item, and returns its new value and CAS token.
    pub(super) fn change_number(
        &mut self,
        key: Key<'_>,
        change: Arithmetic,
    ) -> Result<(u64, u64), Failure> {
        self.make_room(0)?;
        let number = |item: Item<'_>| parse::<u64>(item.value.bytes().trim_ascii());
        let old = self.peek_item(key).map(|item| (item.meta, number(item)));
        self.count(match (change.is_increment, old.is_some()) {
            (true, true) => MemcachedStat::IncrHits,
            (true, false) => MemcachedStat::IncrMisses,
            (false, true) => MemcachedStat::DecrHits,
            (false, false) => MemcachedStat::DecrMisses,
        });
        let (new, expiry, flags) = match (old, change.initial) {
            (Some((meta, number)), _) => {
                check_cas(meta, change.compare)?;
                let (number, delta) = (number.ok_or(Failure::NotNumeric)?, change.delta);
                let new = if change.is_increment {
                    number.wrapping_add(delta)
                } else {
                    number.saturating_sub(delta)
                };
                (new, Expiry::Keep, meta.flags)
            }
            (None, Some((initial, expiry))) => {
                self.check_condition(key, Mode::Add, None)?;
                (initial, expiry, 0)
            }
            (None, None) => return Err(Failure::NotFound),
        };
        let cas = self.new_cas(change.cas);
        self.put_item(key, new.to_string().as_bytes(), expiry, ItemMeta { flags, cas, state: 0 })?;
        Ok((new, cas))
    }
}

/// Executes CL.GETMETA, which reads a string's memcached metadata.
pub(crate) fn getmeta(c: &mut Context<'_>) -> Result<(), CommandError> {
    let (key, db) = (c.key(1), c.session.db);
    c.shard.store.get(db, key, c.now, false)?;
    match c.shard.store.item(db, key, c.now, false) {
        None => c.reply.null(),
        Some(Item { value, meta, .. }) => {
            c.reply.array(4);
            c.reply.value(value);
            [meta.flags.into(), meta.cas, meta.state.into()].iter().for_each(|it| c.reply.text(it));
        }
    }
    Ok(())
}

/// Executes CL.SETMETA, which sets a string's memcached metadata.
pub(crate) fn setmeta(c: &mut Context<'_>) -> Result<(), CommandError> {
    let meta = || {
        Some(ItemMeta {
            flags: parse(c.args.at(2))?,
            cas: parse(c.args.at(3))?,
            state: parse(c.args.at(4))?,
        })
    };
    let (meta, key, db) = (meta().ok_or(CommandError::NotInteger)?, c.key(1), c.session.db);
    c.shard.check_new_formats()?;
    let exists = c.shard.store.get(db, key, c.now, false)?.is_some();
    c.shard.store.set_meta(db, key, meta, c.now)?;
    c.reply.count(exists.into());
    Ok(())
}
