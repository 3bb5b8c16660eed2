//! Commands on keys of any type.

#![forbid(unsafe_code)]

use store::number;
use store::{EntryInfo, Hash, Key, Kind, List, Set, SortedSet, TransferMode, Value, View};

use crate::command::cursors::KeyCursors;
use crate::command::incremental::{self, IncrementalOp, ScanOptions};
use crate::command::working_memory::ask;
use crate::command::{Args, CommandError, Context, Flow};
use crate::ids::DbId;
use crate::session::ServerMode;

type Done = Result<(), CommandError>;

/// Maximum length of a glob pattern. A character class can be this long and is matched without
/// yielding.
const MAX_PATTERN_BYTES: usize = 128 << 10;

impl<'a> Context<'a> {
    /// Parses an argument as a database index.
    pub(crate) fn db_index(&self, number: usize, bad: &'static str) -> Result<DbId, CommandError> {
        database(self.args.at(number), self.databases(), CommandError::Text(bad))
    }

    /// An argument as a glob pattern, checked against the length limit.
    pub(crate) fn pattern(&self, number: usize) -> Result<&'a [u8], CommandError> {
        let pattern = self.args.at(number);
        if pattern.len() > MAX_PATTERN_BYTES {
            self.shard.stats.refused_pattern_size.add(1);
            return Err(CommandError::Text("ERR the pattern is too long: at most 128 KiB"));
        }
        Ok(pattern)
    }

    /// Starts a command that runs in steps, such as KEYS: runs its first step and leaves the rest
    /// pending. Within EXEC, runs it to completion.
    pub(crate) fn go_on(&mut self, mut op: IncrementalOp) {
        let budget = if self.in_exec { usize::MAX } else { incremental::STEP_ENTRIES };
        if !op.step(self.shard, self.now, budget, self.reply) {
            self.flow = Flow::Pending(op);
        }
    }
}

/// Parses a database index below `databases`.
fn database(text: &[u8], databases: u8, bad: CommandError) -> Result<DbId, CommandError> {
    let n = number::integer(text).ok_or(bad)?;
    let known = u8::try_from(n).ok().filter(|n| *n < databases);
    known.map(DbId).ok_or(CommandError::DbIndex)
}

pub(crate) fn del(c: &mut Context<'_>) -> Done {
    let mut removed = 0;
    c.for_each_key(1, |c, _, key| {
        removed += usize::from(c.shard.store.remove(c.session.db, key, c.now));
        Ok(())
    })?;
    c.reply.count(removed);
    Ok(())
}

pub(crate) fn exists(c: &mut Context<'_>) -> Done {
    let mut found = 0;
    c.for_each_key(1, |c, _, key| {
        let hit = c.shard.store.entry(c.session.db, key, c.now).is_some();
        c.count_lookup(key, hit);
        found += usize::from(hit);
        Ok(())
    })?;
    c.reply.count(found);
    Ok(())
}

pub(crate) fn touch(c: &mut Context<'_>) -> Done {
    let mut found = 0;
    c.for_each_key(1, |c, _, key| {
        let hit = c.shard.store.touch(c.session.db, key, c.now);
        c.count_lookup(key, hit);
        found += usize::from(hit);
        Ok(())
    })?;
    c.reply.count(found);
    Ok(())
}

pub(crate) fn kind(c: &mut Context<'_>) -> Done {
    let entry = c.shard.store.entry(c.session.db, c.key(1), c.now);
    c.count_lookup(c.key(1), entry.is_some());
    c.reply.simple(entry.map_or("none", |entry| entry.kind.name()));
    Ok(())
}

fn rename_generic(c: &mut Context<'_>, only_if_free: bool) -> Done {
    let (from, to, db, now) = (c.key(1), c.key(2), c.session.db, c.now);
    if c.shard.store.entry(db, from, now).is_none() {
        return Err(CommandError::NoSuchKey);
    }
    if only_if_free && c.shard.store.entry(db, to, now).is_some() {
        c.reply.integer(0);
        return Ok(());
    }
    if from.bytes != to.bytes {
        c.shard.store.transfer((db, from), (db, to), TransferMode::Take, now)?;
    }
    if only_if_free {
        c.reply.integer(1)
    } else {
        c.reply.ok()
    }
    Ok(())
}

pub(crate) fn rename(c: &mut Context<'_>) -> Done {
    rename_generic(c, false)
}

pub(crate) fn renamenx(c: &mut Context<'_>) -> Done {
    rename_generic(c, true)
}

/// The DB and REPLACE options of COPY.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CopyOptions {
    pub(crate) db: DbId,
    pub(crate) replace: bool,
}

fn parse_copy(args: &Args<'_>, db: DbId, databases: u8) -> Result<CopyOptions, CommandError> {
    let (mut options, mut n) = (CopyOptions { db, replace: false }, 3);
    while let Some(word) = args.get(n) {
        if word.eq_ignore_ascii_case(b"replace") {
            options.replace = true;
        } else if word.eq_ignore_ascii_case(b"db") && args.get(n + 1).is_some() {
            let bad = CommandError::Text("ERR value is not an integer or out of range");
            options.db = database(args.at(n + 1), databases, bad)?;
            n += 1;
        } else {
            return Err(CommandError::Syntax);
        }
        n += 1;
    }
    Ok(options)
}

/// The options of COPY; `None` if they are invalid.
pub(crate) fn copy_options(args: &Args<'_>, db: DbId, databases: u8) -> Option<CopyOptions> {
    parse_copy(args, db, databases).ok()
}

pub(crate) fn copy(c: &mut Context<'_>) -> Done {
    let CopyOptions { db, replace } = parse_copy(c.args, c.session.db, c.databases())?;
    let (from, to) = (c.key(1), c.key(2));
    if from.bytes == to.bytes && db == c.session.db {
        return Err(CommandError::Text("ERR source and destination objects are the same"));
    }
    let there = c.shard.store.entry(c.session.db, from, c.now).is_some();
    let free = replace || c.shard.store.entry(db, to, c.now).is_none();
    if there && free {
        let bytes = c.bytes_of(from);
        c.ask_to_keep(bytes)?;
        ask(bytes)?;

        c.shard.store.transfer((c.session.db, from), (db, to), TransferMode::Copy, c.now)?;
    }
    c.reply.integer((there && free).into());
    Ok(())
}

pub(crate) fn move_key(c: &mut Context<'_>) -> Done {
    let db = c.db_index(2, "ERR value is not an integer or out of range")?;
    if db == c.session.db {
        return Err(CommandError::Text("ERR source and destination objects are the same"));
    }
    let key = c.key(1);
    let there = c.shard.store.entry(c.session.db, key, c.now).is_some();
    let moves = there && c.shard.store.entry(db, key, c.now).is_none();
    if moves {
        c.shard.store.transfer((c.session.db, key), (db, key), TransferMode::Take, c.now)?;
    }
    c.reply.integer(moves.into());
    Ok(())
}

pub(crate) fn keys(c: &mut Context<'_>) -> Done {
    let slots = c.shard.listed_slots(c.session);
    let op = IncrementalOp::keys(slots, c.session.db, c.pattern(1)?, c.reply.protocol);
    c.go_on(op);
    Ok(())
}

pub(crate) fn scan(c: &mut Context<'_>) -> Done {
    let cursor = number::unsigned(c.args.at(1)).ok_or(CommandError::Text("ERR invalid cursor"))?;
    let (mut pattern, mut count, mut kind, mut n) = (None, 10, None, 2);
    while let Some(word) = c.args.get(n) {
        let Some(value) = c.args.get(n + 1) else { return Err(CommandError::Syntax) };
        if word.eq_ignore_ascii_case(b"match") {
            pattern = Some(c.pattern(n + 1)?);
        } else if word.eq_ignore_ascii_case(b"count") {
            count = number::integer(value).ok_or(CommandError::NotInteger)?;
            if count < 1 {
                return Err(CommandError::Syntax);
            }
        } else if word.eq_ignore_ascii_case(b"type") {
            kind = Some(Kind::named(value).ok_or_else(|| {
                let displayed = String::from_utf8_lossy(value);
                CommandError::Other(format!("ERR unknown type name '{displayed}'"))
            })?);
        } else {
            return Err(CommandError::Syntax);
        }
        n += 2;
    }
    let pattern = pattern.filter(|pattern| *pattern != b"*");
    // On a cluster port the scan ends with this shard's slots. Otherwise the next shard continues
    // it.
    let ends_here = c.session.mode == ServerMode::Cluster;
    let cursor = KeyCursors::of(c.shard).decode(cursor).0;
    let options = ScanOptions { cursor, pattern, count: count as u64, kind, ends_here };
    let slots = c.shard.listed_slots(c.session);
    let op = IncrementalOp::scan(slots, c.session.db, options, c.reply.protocol);
    c.go_on(op);
    Ok(())
}

pub(crate) fn randomkey(c: &mut Context<'_>) -> Done {
    let key = match c.shard.shared_port_slots(c.session) {
        Some(slots) => c.shard.store.random_key_in(c.session.db, &slots, c.now),
        None => c.shard.store.random_key(c.session.db, c.now),
    };
    match key {
        Some(key) => c.reply.value(key.as_value()),
        None => c.reply.null(),
    }
    Ok(())
}

pub(crate) fn dbsize(c: &mut Context<'_>) -> Done {
    c.reply.count(match c.shard.shared_port_slots(c.session) {
        Some(slots) => c.shard.store.visible_len_in(c.session.db, &slots),
        None => c.shard.store.visible_len(c.session.db),
    });
    Ok(())
}

/// Validates the SYNC or ASYNC option of FLUSHDB and FLUSHALL. Both remove the keys at once and
/// free the memory in the background.
fn flush_mode(c: &Context<'_>) -> Done {
    let fine = match c.args.get(1) {
        None => true,
        Some(word) => {
            c.args.len() == 2
                && (word.eq_ignore_ascii_case(b"async") || word.eq_ignore_ascii_case(b"sync"))
        }
    };
    if fine { Ok(()) } else { Err(CommandError::Syntax) }
}

/// Empties a database. For a client of a shard's Redis Cluster port, empties only that port's hash
/// slots.
fn flush_for_client(c: &mut Context<'_>, db: DbId) {
    match c.shard.shared_port_slots(c.session) {
        Some(slots) => c.shard.store.flush_slots(db, &slots),
        None => c.shard.store.flush(db),
    }
}

pub(crate) fn flushdb(c: &mut Context<'_>) -> Done {
    flush_mode(c)?;
    flush_for_client(c, c.session.db);
    c.shard.invalidate_all(c.session);
    c.reply.ok();
    crate::command::audit::record(c);
    Ok(())
}

pub(crate) fn flushall(c: &mut Context<'_>) -> Done {
    flush_mode(c)?;
    // Cluster clients see only database 0.
    if c.session.mode == ServerMode::Cluster {
        flush_for_client(c, DbId(0));
    } else {
        c.shard.store.flush_all();
    }
    c.shard.invalidate_all(c.session);
    c.reply.ok();
    crate::command::audit::record(c);
    Ok(())
}

pub(crate) fn swapdb(c: &mut Context<'_>) -> Done {
    if c.shard.is_cluster_for(c.session) {
        return Err(CommandError::Text("ERR SWAPDB is not allowed in cluster mode"));
    }
    let first = c.db_index(1, "ERR invalid first DB index");
    let second = c.db_index(2, "ERR invalid second DB index");
    // A non-integer argument is reported before an out-of-range one.
    let (a, b) = match (first, second) {
        (Err(CommandError::DbIndex), Err(error @ CommandError::Text(_))) => return Err(error),
        (first, second) => (first?, second?),
    };
    c.shard.store.swap(a, b);
    c.reply.ok();
    Ok(())
}

/// OBJECT ENCODING: replies with the encoding name that Valkey would report for the value.
pub(crate) fn object_encoding(c: &mut Context<'_>) -> Done {
    let (key, db, now) = (c.key(2), c.session.db, c.now);
    let Some(info) = c.shard.store.entry(db, key, now) else {
        c.reply.null();
        return Ok(());
    };
    let store = &mut c.shard.store;
    let name = match info.kind {
        Kind::String => string_encoding(c, key, info),
        Kind::List => store.read::<List>(db, key, now, false)?.map(View::<List>::encoding),
        Kind::Set => store.read::<Set>(db, key, now, false)?.map(View::<Set>::encoding),
        Kind::Hash => store.read::<Hash>(db, key, now, false)?.map(View::<Hash>::encoding),
        Kind::SortedSet => {
            store.read::<SortedSet>(db, key, now, false)?.map(View::<SortedSet>::encoding)
        }
        Kind::Stream => Some("stream"),
        Kind::Bloom | Kind::CountMin | Kind::Json => Some("raw"),
    };
    match name {
        Some(name) => c.reply.bulk(name.as_bytes()),
        None => c.reply.null(),
    }
    Ok(())
}

fn string_encoding(c: &mut Context<'_>, key: Key<'_>, info: EntryInfo) -> Option<&'static str> {
    /// Maximum total size of a key and value that Valkey 9 embeds in one allocation: 128 bytes
    /// minus overhead (object.c, shouldEmbedStringObject).
    const EMBEDDED: usize = 113;
    let value =
        c.shard.store.get(c.session.db, key, c.now, false).ok()?.map_or(&b""[..], Value::bytes);
    let long_key = if key.bytes.len() >= 32 { 2 } else { 0 };
    let expiry = if info.expiry.is_some() { 8 } else { 0 };
    let size = value.len() + key.bytes.len() + long_key + expiry;
    Some(if info.modified {
        "raw"
    } else if number::integer(value).is_some() {
        "int"
    } else if size <= EMBEDDED {
        "embstr"
    } else {
        "raw"
    })
}

pub(crate) fn memory_usage(c: &mut Context<'_>) -> Done {
    let entry = c.shard.store.entry(c.session.db, c.key(2), c.now);
    match (c.args.get(3), c.args.get(4)) {
        (None, _) => {}
        (Some(word), Some(_)) if word.eq_ignore_ascii_case(b"samples") && c.args.len() == 5 => {
            if c.integer(4)? < 0 {
                return Err(CommandError::Syntax);
            }
        }
        _ => return Err(CommandError::Syntax),
    }
    match entry {
        Some(entry) => c.reply.count(entry.bytes),
        None => c.reply.null(),
    }
    Ok(())
}

pub(crate) fn object_idletime(c: &mut Context<'_>) -> Done {
    match c.shard.store.entry(c.session.db, c.key(2), c.now) {
        Some(_) if c.shard.settings.policy.counts_uses() => {
            return Err(CommandError::Text(
                "ERR An LFU maxmemory policy is selected, idle time not tracked. Please note that \
                 when switching between policies at runtime LRU and LFU data will take some time \
                 to adjust.",
            ));
        }
        Some(info) => c.reply.integer(info.idle_seconds as i64),
        None => c.reply.null(),
    }
    Ok(())
}

pub(crate) fn object_refcount(c: &mut Context<'_>) -> Done {
    match c.shard.store.entry(c.session.db, c.key(2), c.now) {
        Some(_) => c.reply.integer(1),
        None => c.reply.null(),
    }
    Ok(())
}

pub(crate) fn object_freq(c: &mut Context<'_>) -> Done {
    let Some(info) = c.shard.store.entry(c.session.db, c.key(2), c.now) else {
        c.reply.null();
        return Ok(());
    };
    if c.shard.settings.policy.counts_uses() {
        c.reply.integer(info.uses.into());
        return Ok(());
    }
    Err(CommandError::Text(
        "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note \
         that when switching between policies at runtime LRU and LFU data will take some time to \
         adjust.",
    ))
}
