//! BF.*: Bloom filters, with the replies of RedisBloom.

#![forbid(unsafe_code)]

use base::room::STEP_BYTES;
use store::notify::EventClass;
use store::number;
use store::sketch::Probes;
use store::sketch::bloom::{BloomError, Filter, Options};
use store::{Bloom, Change, MAX_SKETCH_BYTES};

use super::options::{is, require};
use crate::command::key_room::KeyRoom;
use crate::command::record_cost::RecordCost;
use crate::command::working_memory::ask;
use crate::command::{CommandError, Context};
use crate::reply::{Protocol, Reply};

type Done = Result<(), CommandError>;

const NOT_FOUND: CommandError = CommandError::Text("ERR not found");
const INCOMPLETE: CommandError = CommandError::Text("ERR the filter is incomplete or damaged");
/// Maximum data bytes in one BF.SCANDUMP reply.
const CHUNK_BYTES: usize = 1 << 20;

impl From<BloomError> for CommandError {
    fn from(error: BloomError) -> Self {
        Self::Other(format!("ERR {error}"))
    }
}

/// Maximum size in bytes of a Bloom filter or Count-Min sketch. It depends on `maxmemory`, because
/// a larger value would evict all other keys.
pub(super) fn max_bytes(c: &Context<'_>) -> usize {
    match c.shard.settings.maxmemory {
        0 => MAX_SKETCH_BYTES,
        limit => MAX_SKETCH_BYTES.min(limit as usize),
    }
}

/// Asks for the memory of a filter of `len` bytes that `writes` create or extend. Extending may move it.
fn ask_to_extend(len: usize, writes: &[(usize, Vec<u8>)], key_room: KeyRoom) -> Done {
    let end = writes.iter().map(|(offset, bytes)| offset + bytes.len()).max().unwrap_or(0);

    key_room.ask(end.saturating_sub(len))?;
    ask(end)
}

pub(super) fn parse_float(text: &[u8]) -> Option<f64> {
    std::str::from_utf8(text).ok()?.parse().ok().filter(|value: &f64| value.is_finite())
}

fn boolean(reply: &mut Reply, value: bool) {
    match reply.protocol {
        Protocol::Resp3 => reply.bytes.extend_from_slice(if value { b"#t\r\n" } else { b"#f\r\n" }),
        _ => reply.integer(value.into()),
    }
}

fn error_rate(text: Option<&[u8]>) -> Result<f64, CommandError> {
    let rate = text.and_then(parse_float).ok_or(CommandError::Text("ERR bad error rate"))?;
    require(rate > 0.0 && rate < 1.0, "ERR (0 < error rate range < 1)")?;
    Ok(rate)
}

fn capacity(text: Option<&[u8]>) -> Result<u64, CommandError> {
    let capacity = text.and_then(number::integer).ok_or(CommandError::Text("ERR bad capacity"))?;
    require(capacity > 0, "ERR (capacity should be larger than 0)")?;
    Ok(capacity as u64)
}

fn expansion(text: Option<&[u8]>) -> Result<u32, CommandError> {
    let rate = text.and_then(number::integer).filter(|rate| (0..=32_768).contains(rate));
    rate.map(|rate| rate as u32).ok_or(CommandError::Text("ERR bad expansion"))
}

pub(crate) fn reserve(c: &mut Context<'_>) -> Done {
    let (error_rate, capacity) = (error_rate(c.args.get(2))?, capacity(c.args.get(3))?);
    let (mut rate, mut scales, mut words) = (None, true, c.args.from(4));
    while let Some(word) = words.next() {
        if is(word, "expansion") {
            rate = Some(expansion(words.next())?);
        } else if is(word, "nonscaling") {
            scales = false;
        } else {
            return Err(CommandError::Syntax);
        }
    }
    require(scales || rate.unwrap_or(0) == 0, "ERR Nonscaling filters cannot expand")?;
    let expansion = if scales { rate.unwrap_or(Options::default().expansion) } else { 0 };
    let (key, writes) =
        (c.key(1), Options { error_rate, capacity, expansion }.create(max_bytes(c))?);
    ask_to_extend(0, &writes, c.key_room())?;

    c.change(key, |bloom: &mut Change<'_, Bloom>| {
        require(bloom.buffer().is_empty(), "ERR item exists").map(|()| bloom.write(&writes))
    })??;
    c.notify(key, EventClass::Module, "bf.reserve");
    c.reply.ok();
    Ok(())
}

/// Asks for the room of one command's records as they grow. With a tiny error rate, an item has a
/// thousand bytes to write.
struct RecordBudget {
    cost: RecordCost,
    records: usize,
    payload_bytes: usize,
}

impl RecordBudget {
    /// The offset, length and value of one byte in a record.
    const WRITE_BYTES: usize = 6;

    /// Asks for the record of an item that changes `writes` bytes.
    fn add(&mut self, writes: usize, reply: &Reply) -> Done {
        let payload_bytes = self.payload_bytes + writes * Self::WRITE_BYTES;
        if payload_bytes / STEP_BYTES > self.payload_bytes / STEP_BYTES {
            self.cost.ask(self.records + 1, payload_bytes + STEP_BYTES, reply)?;
        }

        self.records += 1;
        self.payload_bytes = payload_bytes;
        Ok(())
    }
}

/// Adds an item. Returns `false` if the filter probably contained it already.
fn add_item(
    bloom: &mut Change<'_, Bloom>,
    item: &[u8],
    max_bytes: usize,
    key_room: KeyRoom,
    ask_to_record: impl FnOnce(usize) -> Done,
) -> Result<bool, CommandError> {
    let (item, filter) = (Probes::of(item), Filter::open(bloom.buffer()).ok_or(INCOMPLETE)?);
    if filter.contains(item) {
        return Ok(false);
    }
    if let Some(writes) = filter.grow(max_bytes)? {
        ask_to_extend(bloom.buffer().len(), &writes, key_room)?;
        bloom.write(&writes);
    }
    let mut writes = Vec::with_capacity(16);
    Filter::open(bloom.buffer()).ok_or(INCOMPLETE)?.insert(item, &mut writes);
    ask_to_record(writes.len())?;

    bloom.write(&writes);
    Ok(true)
}

/// Adds the command's arguments from index `first` on to the Bloom filter. A missing filter is
/// created if `options` are given.
fn add_items(c: &mut Context<'_>, first: usize, options: Option<Options>) -> Done {
    let (key, args, max_bytes, name) = (c.key(1), *c.args, max_bytes(c), c.spec.name);
    let key_room = c.key_room();
    let mut budget = RecordBudget { cost: RecordCost::new(c, key), records: 0, payload_bytes: 0 };

    let has_changed = c.change_and_reply(key, |bloom: &mut Change<'_, Bloom>, reply| {
        if bloom.buffer().is_empty() {
            let writes = options.ok_or(NOT_FOUND)?.create(max_bytes)?;
            ask_to_extend(0, &writes, key_room)?;
            bloom.write(&writes);
        }
        let mut has_changed = false;
        if name != "bf.add" {
            reply.array(args.len() - first);
        }
        for item in args.from(first) {
            match add_item(bloom, item, max_bytes, key_room, |writes| budget.add(writes, reply)) {
                Ok(is_new) => {
                    has_changed |= is_new;
                    boolean(reply, is_new);
                }
                Err(error) if name == "bf.add" => return Err(error),
                Err(error) => reply.error(error.text().as_bytes()),
            }
        }
        Ok(has_changed)
    })??;
    if has_changed {
        c.notify(key, EventClass::Module, "bf.add");
    }
    Ok(())
}

/// BF.ADD and BF.MADD.
pub(crate) fn add(c: &mut Context<'_>) -> Done {
    add_items(c, 2, Some(Options::default()))
}

pub(crate) fn insert(c: &mut Context<'_>) -> Done {
    let (mut options, mut creates, mut scales, mut n) = (Options::default(), true, true, 2);
    while let Some(word) = c.args.get(n).filter(|word| !is(word, "items")) {
        let (value, word) = (c.args.get(n + 1), word.to_ascii_lowercase());
        match word.as_slice() {
            b"capacity" => options.capacity = capacity(value)?,
            b"error" => options.error_rate = error_rate(value)?,
            b"expansion" => options.expansion = expansion(value)?,
            b"nocreate" => creates = false,
            b"nonscaling" => scales = false,
            _ => return Err(CommandError::Text("ERR Unknown argument received")),
        }
        n += if word.starts_with(b"no") { 1 } else { 2 };
    }
    require(n + 1 < c.args.len(), "ERR wrong number of arguments for 'bf.insert' command")?;
    options.expansion *= u32::from(scales);
    add_items(c, n + 1, creates.then_some(options))
}

/// A filter and its size in bytes.
type SizedFilter<'a> = (Filter<'a>, usize);

/// The Bloom filter stored at the command's key, if any, together with the reply buffer.
fn read<'a>(
    c: &'a mut Context<'_>,
) -> Result<(Option<SizedFilter<'a>>, &'a mut Reply), CommandError> {
    let (found, reply) = c.read::<Bloom>(c.key(1))?;
    let open = |buffer| Filter::open(buffer).map(|filter| (filter, buffer.len())).ok_or(INCOMPLETE);
    Ok((found.map(|view| open(view.buffer())).transpose()?, reply))
}

/// BF.EXISTS and BF.MEXISTS.
pub(crate) fn exists(c: &mut Context<'_>) -> Done {
    let (args, is_single) = (*c.args, c.spec.name == "bf.exists");
    let (found, reply) = read(c)?;
    if !is_single {
        reply.array(args.len() - 2);
    }
    for item in args.from(2) {
        boolean(reply, found.is_some_and(|(filter, _)| filter.contains(Probes::of(item))));
    }
    Ok(())
}

pub(crate) fn card(c: &mut Context<'_>) -> Done {
    let (found, reply) = read(c)?;
    reply.integer(found.map_or(0, |(filter, _)| filter.totals()[2] as i64));
    Ok(())
}

pub(crate) fn info(c: &mut Context<'_>) -> Done {
    require(c.args.len() <= 3, "ERR wrong number of arguments for 'bf.info' command")?;
    let wanted = c.args.get(2);
    let (found, reply) = read(c)?;
    let (filter, bytes) = found.ok_or(NOT_FOUND)?;
    let [capacity, layers, items] = filter.totals();
    let fields = [
        ("capacity", "Capacity", Some(capacity)),
        ("size", "Size", Some(bytes as u64)),
        ("filters", "Number of filters", Some(layers)),
        ("items", "Number of items inserted", Some(items)),
        ("expansion", "Expansion rate", (filter.expansion > 0).then_some(filter.expansion.into())),
    ];
    let fields = fields.iter().filter(|(option, ..)| wanted.is_none_or(|word| is(word, option)));
    require(fields.clone().count() > 0, "ERR Invalid information value")?;
    let has_names = wanted.is_none() || reply.protocol == Protocol::Resp3;
    if has_names {
        reply.map(fields.clone().count())
    } else {
        reply.array(1)
    }
    for (_, name, value) in fields {
        if has_names {
            reply.simple(name);
        }
        match value {
            Some(value) => reply.integer(*value as i64),
            None => reply.null(),
        }
    }
    Ok(())
}

/// BF.SCANDUMP. The cursor (`iterator`) is the byte offset at which a chunk ends.
pub(crate) fn scandump(c: &mut Context<'_>) -> Done {
    let from = usize::try_from(c.integer(2)?).map_err(|_| CommandError::NotInteger)?;
    let (found, reply) = c.read::<Bloom>(c.key(1))?;
    let rest = found.ok_or(NOT_FOUND)?.buffer().get(from..).unwrap_or_default();
    let chunk = &rest[..rest.len().min(CHUNK_BYTES)];
    reply.array(2);
    reply.count(if chunk.is_empty() { 0 } else { from + chunk.len() });
    reply.bulk(chunk);
    Ok(())
}

pub(crate) fn loadchunk(c: &mut Context<'_>) -> Done {
    let (key, end, chunk) = (c.key(1), c.integer(2)?, c.args.at(3));
    if end > max_bytes(c) as i64 {
        return Err(BloomError::TooLarge.into());
    }
    c.change(key, |bloom: &mut Change<'_, Bloom>| {
        let offset = bloom.buffer().len();
        let is_next = !chunk.is_empty() && (offset + chunk.len()) as i64 == end;
        require(is_next, "ERR received bad data").map(|()| bloom.write(&[(offset, chunk)]))
    })??;
    c.notify(key, EventClass::Module, "bf.loadchunk");
    c.reply.ok();
    Ok(())
}
