//! The meta commands `mg`, `ms`, `md`, `ma` and `me`.

use store::{Expiry, ItemMeta, Key};

use super::items::{Arithmetic, Failure, Mode, NewCas, Storage, UNMATCHED_CAS};
use super::meta_flags::{ItemInfo, MetaFlags};
use super::{parse, tokens};
use crate::command::{CommandError, Context};

type Outcome = Result<(), Failure>;

pub(crate) fn execute(c: &mut Context<'_>) -> Result<(), CommandError> {
    let (line, key) = (c.args.at(0), c.key(1));
    let name = tokens(line).next().unwrap_or_default();
    let flags = match MetaFlags::parse(line, if name == b"ms" { 3 } else { 2 }) {
        Ok(flags) => flags,
        Err(error) => {
            c.reply.line(error);
            return Ok(());
        }
    };
    let outcome = c.check_readable().and_then(|()| match name {
        b"mg" => get(c, key, flags),
        b"ms" => set(c, key, flags),
        b"md" => delete(c, key, flags),
        b"ma" => arithmetic(c, key, flags),
        _ => debug(c, key),
    });
    let code = match outcome {
        Ok(()) => return Ok(()),
        Err(Failure::NotFound) if name == b"mg" && flags.has(b'q') => return Ok(()),
        Err(Failure::NotFound) if matches!(name, b"mg" | b"me") => "EN",
        Err(Failure::NotFound) => "NF",
        Err(Failure::Exists) => "EX",
        Err(Failure::NotStored) => "NS",
        Err(failure) => {
            failure.encode(c.reply);
            return Ok(());
        }
    };
    respond(c, code, flags, if name == b"ms" { b"c" } else { b"" }, &ItemInfo::default());
    Ok(())
}

/// Appends a response without a value. The `q` flag suppresses the response to a successful write.
fn respond(
    c: &mut Context<'_>,
    code: &str,
    flags: MetaFlags<'_>,
    returned: &[u8],
    item: &ItemInfo,
) {
    if code != "HD" || !flags.has(b'q') {
        c.reply.raw(code.as_bytes());
        flags.encode(returned, item, c.now, c.reply);
        c.reply.raw(b"\r\n");
    }
}

fn expiry(c: &Context<'_>, flags: MetaFlags<'_>, letter: u8) -> Option<Expiry> {
    flags.number(letter).map(|exptime| c.item_expiry(exptime))
}

fn new_cas(flags: MetaFlags<'_>, default: NewCas) -> NewCas {
    match flags.number(b'E') {
        Some(cas @ 1..) => NewCas::Given(cas),
        _ if flags.has(b'c') => NewCas::Fresh,
        _ => default,
    }
}

fn get(c: &mut Context<'_>, key: Key<'_>, flags: MetaFlags<'_>) -> Outcome {
    let (db, now) = (c.session.db, c.now);
    let found = c
        .shard
        .store
        .item(db, key, now, !flags.has(b'u'))
        .map(|item| (ItemInfo::from(item), item.meta));
    c.count_get(key, found.is_some());
    let (mut info, mut meta) = match (found, expiry(c, flags, b'N')) {
        (Some(found), _) => found,
        (None, Some(expiry)) if c.shard.store.entry(db, key, now).is_none() => {
            c.make_room(0)?;
            c.put_item(key, b"", expiry, ItemMeta::default())?;
            (c.peek_item(key).ok_or(Failure::NotFound)?.into(), ItemMeta::default())
        }
        (None, _) => return Err(Failure::NotFound),
    };
    let old_state = meta.state;
    let is_due = info.ttl(now).zip(flags.number(b'R')).is_some_and(|(ttl, limit)| ttl < limit);
    let is_read_only = c.shard.follows_writer();
    let wins = !is_read_only
        && old_state & ItemMeta::WON == 0
        && (found.is_none() || is_due || old_state & ItemMeta::STALE != 0);
    if is_read_only && meta.cas == 0 {
        info.cas = UNMATCHED_CAS;
    } else if wins || meta.cas == 0 && flags.has(b'c') {
        if meta.cas == 0 {
            meta.cas = c.new_cas(if found.is_none() {
                new_cas(flags, NewCas::Fresh)
            } else {
                NewCas::Fresh
            });
        }
        meta.state |= if wins { ItemMeta::WON } else { 0 };
        c.set_item_meta(key, meta)?;
        info.cas = meta.cas;
    }
    let new_expiry = expiry(c, flags, b'T');
    if let Some(expiry) = new_expiry {
        c.shard.check_writable()?;
        info.expires = if let Expiry::At(at) = expiry { Some(at) } else { None };
    }
    if flags.has(b'v') {
        c.reply.raw(b"VA ");
        c.reply.decimal(info.len as u64);
    } else {
        c.reply.raw(b"HD");
    }
    flags.encode(b"cfhlst", &info, now, c.reply);
    let marks = [
        (old_state & ItemMeta::WON != 0, b" Z"),
        (old_state & ItemMeta::STALE != 0, b" X"),
        (wins, b" W"),
    ];
    marks.into_iter().filter(|(is_set, _)| *is_set).for_each(|(_, mark)| c.reply.raw(mark));
    c.reply.raw(b"\r\n");
    if let Some(item) = flags.has(b'v').then(|| c.shard.store.item(db, key, now, false)).flatten() {
        c.reply.raw_value(item.value);
        c.reply.raw(b"\r\n");
    }
    // Last, because the time may be in the past. The response is complete, so a failure is dropped.
    let _ = new_expiry.map(|expiry| c.touch_item(key, expiry));
    Ok(())
}

fn set(c: &mut Context<'_>, key: Key<'_>, flags: MetaFlags<'_>) -> Outcome {
    let mode = match flags.mode() {
        None | Some(b'S') => Mode::Set,
        Some(b'E') => Mode::Add,
        Some(b'R') => Mode::Replace,
        Some(b'A') => Mode::Append,
        Some(b'P') => Mode::Prepend,
        Some(_) => {
            c.reply.line("CLIENT_ERROR invalid mode for ms M token");
            return Ok(());
        }
    };
    let mut storage = Storage {
        mode,
        flags: flags.number(b'F').unwrap_or(0),
        expiry: expiry(c, flags, b'T').unwrap_or(Expiry::Never),
        compare: flags.number(b'C'),
        cas: new_cas(flags, NewCas::Lazy),
        len: tokens(c.args.at(0)).nth(2).and_then(parse).unwrap_or(0),
    };
    let old = (flags.has(b'I') || flags.has(b'N'))
        .then(|| c.peek_item(key).map(|item| item.meta))
        .flatten();
    if let (None, true, Some(expiry)) = (old, mode.joins(), expiry(c, flags, b'N')) {
        storage = Storage { mode: Mode::Add, expiry, ..storage };
    }
    // With `I`, a client whose token is outdated still stores its value, but as a stale one.
    let outdated =
        old.filter(|old| flags.has(b'I') && storage.compare.is_some_and(|cas| cas < old.cas));
    if outdated.is_some() {
        storage = Storage {
            compare: None,
            expiry: Expiry::Keep,
            cas: new_cas(flags, NewCas::Fresh),
            ..storage
        };
    }
    let cas = c.store_item(key, c.args.at(2), storage)?;
    if let Some(old) = outdated {
        c.set_item_meta(
            key,
            ItemMeta { flags: storage.flags, cas, state: old.state | ItemMeta::STALE },
        )?;
    }
    let len = flags
        .has(b's')
        .then(|| c.peek_item(key))
        .flatten()
        .map_or(0, |item| item.value.bytes().len());
    respond(c, "HD", flags, b"cs", &ItemInfo { cas, len, ..ItemInfo::default() });
    Ok(())
}

fn delete(c: &mut Context<'_>, key: Key<'_>, flags: MetaFlags<'_>) -> Outcome {
    if !flags.has(b'I') && !flags.has(b'x') {
        c.delete_item(key, flags.number(b'C'))?;
    } else {
        let mut meta = c.item_to_delete(key, flags.number(b'C'))?;
        if flags.has(b'x') {
            meta = ItemMeta::default();
            c.put_item(key, b"", Expiry::Keep, meta)?;
        }
        if flags.has(b'I') {
            let cas = c.new_cas(new_cas(flags, NewCas::Fresh));
            c.set_item_meta(key, ItemMeta { cas, state: ItemMeta::STALE, ..meta })?;
            expiry(c, flags, b'T').map_or(Ok(()), |expiry| c.touch_item(key, expiry))?;
        }
    }
    respond(c, "HD", flags, b"", &ItemInfo::default());
    Ok(())
}

fn arithmetic(c: &mut Context<'_>, key: Key<'_>, flags: MetaFlags<'_>) -> Outcome {
    let is_increment = match flags.mode() {
        None | Some(b'I' | b'+') => true,
        Some(b'D' | b'-') => false,
        Some(_) => {
            c.reply.line("CLIENT_ERROR invalid mode for ma M token");
            return Ok(());
        }
    };
    let change = Arithmetic {
        is_increment,
        delta: flags.number(b'D').unwrap_or(1),
        initial: expiry(c, flags, b'N').map(|expiry| (flags.number(b'J').unwrap_or(0), expiry)),
        compare: flags.number(b'C'),
        cas: new_cas(flags, NewCas::Lazy),
    };
    let number = c.change_number(key, change)?.0.to_string();
    expiry(c, flags, b'T').map_or(Ok(()), |expiry| c.touch_item(key, expiry))?;
    let info = c.peek_item(key).map(ItemInfo::from).unwrap_or_default();
    if flags.has(b'v') {
        respond(c, &format!("VA {}", number.len()), flags, b"ct", &info);
        c.reply.line(&number);
    } else {
        respond(c, "HD", flags, b"ct", &info);
    }
    Ok(())
}

fn debug(c: &mut Context<'_>, key: Key<'_>) -> Outcome {
    let info = ItemInfo::from(c.peek_item(key).ok_or(Failure::NotFound)?);
    let size = c.shard.store.entry(c.session.db, key, c.now).map_or(0, |entry| entry.bytes);
    let ttl = info.ttl(c.now).map_or(-1, |seconds| seconds as i64);
    let (idle, cas, fetch) =
        (info.idle_seconds, info.cas, if info.was_fetched { "yes" } else { "no" });
    c.reply.raw(b"ME ");
    c.reply.raw(tokens(c.args.at(0)).nth(1).unwrap_or_default());
    c.reply.line(&format!(" exp={ttl} la={idle} cas={cas} fetch={fetch} cls=1 size={size}"));
    Ok(())
}
