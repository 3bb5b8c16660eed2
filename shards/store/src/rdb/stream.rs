//! Streams in RDB files: nodes of entries in listpacks, then counters and consumer groups.
//!
//! ```text
//! node  = count | deleted | number of master fields | master fields | 0 | entry ...
//! entry = flags | ms - master ms | seq - master seq | [number of fields] | strings | item count
//! ```

use std::collections::BTreeMap;
use std::io::Read;
use std::ops::ControlFlow;

use crate::number;
use crate::store::types::stream::{
    Activity, Counters, Delivery, GroupOp, GroupPosition, StreamEntry, StreamId, StreamOp,
};
use crate::store::{Packing, Stream};

use super::groups::{GroupCursor, put_groups};
use super::packed::{self, ListpackWriter};
use super::part::PartWriter;
use super::read::{Outcome, RdbReader};
use super::{kind, put_length};

const DELETED: i64 = 1;
/// Entry flag: the entry has the same fields as the node's master entry, and stores only values.
const SAME_FIELDS: i64 = 2;
/// Maximum ratio between the decoded size of a stream node's entries and the node's size in the RDB
/// file. Each entry repeats the field names of the node's first entry, so a small crafted node
/// could otherwise fill the memory.
const MAX_EXPANSION: usize = 1024;

fn raw_id(bytes: [u8; 16]) -> StreamId {
    StreamId::from_bits(u128::from_be_bytes(bytes))
}

/// Appends the entries of one listpack node of an RDB stream to `stream`; `None` if the node is
/// corrupt or its strings exceed `budget` bytes.
fn append_node(
    stream: &mut Stream,
    master: StreamId,
    node: &[u8],
    mut budget: usize,
) -> Option<()> {
    fn take<'a>(items: &mut &'a [Vec<u8>], count: i64) -> Option<&'a [Vec<u8>]> {
        items.split_off(..usize::try_from(count).ok()?)
    }
    let integer = |items: &mut &[Vec<u8>]| number::integer(items.split_off_first()?);
    let all = packed::listpack(node)?;
    let (items, packing) = (&mut &all[..], Packing::default());
    let count = integer(items)?.checked_add(integer(items)?)?;
    let master_fields = integer(items)?;
    let names = take(items, master_fields)?;
    integer(items)?;
    for _ in 0..count {
        let flags = integer(items)?;
        let ms = master.ms.wrapping_add_signed(integer(items)?);
        let id = StreamId { ms, seq: master.seq.wrapping_add_signed(integer(items)?) };
        let strings: Vec<&[u8]> = if flags & SAME_FIELDS == 0 {
            let fields = integer(items)?;
            take(items, fields.checked_mul(2)?)?.iter().map(Vec::as_slice).collect()
        } else {
            let pairs = names.iter().zip(take(items, master_fields)?);
            pairs.flat_map(|(name, value)| [&name[..], &value[..]]).collect()
        };
        integer(items)?;
        budget = budget.checked_sub(strings.iter().map(|string| string.len()).sum())?;
        if flags & DELETED == 0
            && (strings.is_empty() || !stream.append(id, strings.into_iter(), &packing))
        {
            return None;
        }
    }
    items.is_empty().then_some(())
}

impl<R: Read> RdbReader<R> {
    pub(super) fn stream(&mut self, kind: u8) -> Outcome<Stream> {
        let mut stream = Stream::new();
        for _ in 0..self.length()? {
            let master = self.string()?.try_into().map_err(|_| self.damaged())?;
            let start = self.position();
            let node = self.packed_string()?;
            let budget = ((self.position() - start) as usize).saturating_mul(MAX_EXPANSION);
            let before = stream.memory();
            append_node(&mut stream, raw_id(master), &node, budget.min(self.budget))
                .ok_or_else(|| self.damaged())?;
            self.charge(stream.memory().saturating_sub(before))?;
        }
        let (len, last_id) = (self.length()?, self.stream_id()?);
        let mut counters = Counters { last_id, max_deleted: StreamId::MIN, entries_added: len };
        if kind >= kind::STREAM_2 {
            self.stream_id()?; // the first ID, which follows from the entries
            (counters.max_deleted, counters.entries_added) = (self.stream_id()?, self.length()?);
        }
        if len != stream.entries.len() as u64 || Some(last_id) < stream.entries.last_id() {
            return Err(self.damaged());
        }
        stream.apply(StreamOp::SetCounters(counters), &Packing::default());
        for _ in 0..self.length()? {
            self.consumer_group(&mut stream, kind)?;
        }
        if kind >= kind::STREAM_4 {
            self.skip_producers()?;
        }
        Ok(stream)
    }

    fn stream_id(&mut self) -> Outcome<StreamId> {
        Ok(StreamId { ms: self.length()?, seq: self.length()? })
    }

    fn time(&mut self) -> Outcome<Option<u64>> {
        Ok(u64::try_from(i64::from_le_bytes(self.array()?)).ok())
    }

    fn consumer_group(&mut self, stream: &mut Stream, kind: u8) -> Outcome<()> {
        let (name, last_delivered) = (self.string()?, self.stream_id()?);
        if stream.groups.contains_key(&name[..]) {
            return Err(self.damaged());
        }
        let packing = Packing::default();
        let mut apply = |op: GroupOp<'_>| stream.apply(StreamOp::Group(&name, op), &packing);
        let read = if kind >= kind::STREAM_2 { self.length()? } else { u64::MAX };
        let entries_read = (read != u64::MAX).then_some(read);
        apply(GroupOp::SetPosition(GroupPosition { last_delivered, entries_read }));
        let mut unassigned = BTreeMap::new();
        for _ in 0..self.length()? {
            let id = raw_id(self.array()?);
            let delivery = Delivery { at: self.time()?.unwrap_or(0), count: self.length()? };
            if id == StreamId::MIN || unassigned.insert(id, delivery).is_some() {
                return Err(self.damaged());
            }
        }
        for _ in 0..self.length()? {
            let (consumer, seen_at) = (self.string()?, self.time()?.unwrap_or(0));
            let active_at = if kind >= kind::STREAM_3 { self.time()? } else { Some(seen_at) };
            apply(GroupOp::SetConsumer(&consumer, Activity { seen_at, active_at }));
            for _ in 0..self.length()? {
                let id = raw_id(self.array()?);
                let delivery = unassigned.remove(&id).ok_or_else(|| self.damaged())?;
                apply(GroupOp::Assign(id, &consumer, delivery));
            }
        }
        // Entries that XNACK has released have no owner. A consumer without a name keeps them, so
        // that they can still be claimed.
        for _ in 0..if kind >= kind::STREAM_5 { self.length()? } else { 0 } {
            let id = raw_id(self.array()?);
            let delivery = unassigned.remove(&id).ok_or_else(|| self.damaged())?;
            apply(GroupOp::SetConsumer(b"", Activity::default()));
            apply(GroupOp::Assign(id, b"", delivery));
        }
        if unassigned.is_empty() { Ok(()) } else { Err(self.damaged()) }
    }
}

/// The unit at which the encoding of a stream continues.
#[derive(Clone, Debug)]
pub(crate) enum StreamCursor {
    Node(usize),
    Counters,
    Group(GroupCursor),
}

impl Default for StreamCursor {
    fn default() -> Self {
        Self::Node(0)
    }
}

/// Appends a stream as a value of the type `kind`, which is `STREAM_2` or `STREAM_3`.
pub(crate) fn put_stream(out: &mut Vec<u8>, stream: &Stream, kind: u8) {
    put_length(out, stream.entries.blocks().len() as u64);

    let result =
        put_stream_part(&mut PartWriter::whole(out), stream, kind, StreamCursor::default());
    debug_assert!(result.is_continue(), "the part has no limit");
}

/// Appends a stream's nodes, counters and consumer groups from `from` on.
/// Breaks with the next unit if the part has ended.
pub(crate) fn put_stream_part(
    out: &mut PartWriter<'_>,
    stream: &Stream,
    kind: u8,
    from: StreamCursor,
) -> ControlFlow<StreamCursor> {
    if let StreamCursor::Node(first) = from {
        put_nodes(out, stream, first).map_break(StreamCursor::Node)?;
    }

    let first_group = if let StreamCursor::Group(cursor) = from {
        cursor
    } else {
        out.length(stream.entries.len() as u64);
        for id in [stream.counters.last_id, stream.first_id(), stream.counters.max_deleted] {
            out.length(id.ms);
            out.length(id.seq);
        }
        out.length(stream.counters.entries_added);
        out.length(stream.groups.len() as u64);
        out.end_unit(|| StreamCursor::Counters)?;

        GroupCursor::default()
    };

    put_groups(out, stream, kind, first_group).map_break(StreamCursor::Group)
}

/// Appends a stream without its entries and last ID, so that XADD can add the entries later.
pub(super) fn put_stream_without_entries(out: &mut Vec<u8>, stream: &Stream, kind: u8) {
    out.extend([0; 8]); // no nodes, no entries, and three IDs of 0-0
    put_length(out, stream.counters.entries_added);
    put_length(out, stream.groups.len() as u64);

    let result = put_groups(&mut PartWriter::whole(out), stream, kind, GroupCursor::default());
    debug_assert!(result.is_continue(), "the part has no limit");
}

/// Appends a stream's nodes from the index `first`. Breaks with the index of an unfinished node.
fn put_nodes(out: &mut PartWriter<'_>, stream: &Stream, first: usize) -> ControlFlow<usize> {
    let mut blocks = stream.entries.blocks().enumerate();
    let previous = first.checked_sub(1).and_then(|index| blocks.nth(index));
    let first_id = previous.and_then(|(_, (_, last))| last.next()).unwrap_or(StreamId::MIN);
    let mut entries = stream.entries.range(first_id, StreamId::MAX);

    for (index, (len, _)) in blocks {
        put_node(out, &entries.by_ref().take(len).collect::<Vec<_>>());
        out.end_unit(|| index)?;
    }
    ControlFlow::Continue(())
}

fn put_node(out: &mut PartWriter<'_>, entries: &[StreamEntry<'_>]) {
    let master = entries[0];
    let names = master.strings().step_by(2);
    let mut node = ListpackWriter::new();
    for number in [entries.len(), 0, names.clone().count()] {
        node.integer(number as i64);
    }
    names.clone().for_each(|name| node.string(name));
    node.integer(0);
    for entry in entries {
        let fields = entry.strings().count() as i64 / 2;
        let has_same_fields = entry.strings().step_by(2).eq(names.clone());
        node.integer(if has_same_fields { SAME_FIELDS } else { 0 });
        node.integer(entry.id.ms.wrapping_sub(master.id.ms) as i64);
        node.integer(entry.id.seq.wrapping_sub(master.id.seq) as i64);
        if has_same_fields {
            entry.strings().skip(1).step_by(2).for_each(|value| node.string(value));
            node.integer(fields + 3);
        } else {
            node.integer(fields);
            entry.strings().for_each(|string| node.string(string));
            node.integer(2 * fields + 4);
        }
    }

    out.string(&master.id.to_bits().to_be_bytes());
    node.finish(out);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rdb::put_string;

    /// A stream with one LZF-compressed node, whose entries share a long field name.
    fn compressed_stream(entries: i64) -> Vec<u8> {
        const REPEATS: usize = 100;
        /// An LZF back reference that repeats the previous byte 264 times.
        const REPEAT: [u8; 3] = [0xE0, 0xFF, 0];
        fn put_literals(out: &mut Vec<u8>, bytes: &[u8]) {
            for run in bytes.chunks(32) {
                out.push(run.len() as u8 - 1);
                out.extend_from_slice(run);
            }
        }
        let name = b"x".repeat(1 + 264 * REPEATS);
        let mut node = ListpackWriter::new();
        [entries, 0, 1].into_iter().for_each(|number| node.integer(number));
        node.string(&name);
        node.integer(0);
        for seq in 1..=entries {
            [SAME_FIELDS, 0, seq, 0, 4].into_iter().for_each(|number| node.integer(number));
        }
        let mut string = Vec::new();
        node.finish(&mut PartWriter::whole(&mut string));
        let node = &string[5..]; // after a length of 32 bits
        let name_at = node.iter().position(|byte| *byte == b'x').unwrap();
        let mut compressed = Vec::new();
        put_literals(&mut compressed, &node[..=name_at]);
        compressed.extend(REPEAT.repeat(REPEATS));
        put_literals(&mut compressed, &node[name_at + name.len()..]);

        let mut out = vec![1];
        put_string(&mut out, &[0; 16]);
        out.push(0xC3);
        put_length(&mut out, compressed.len() as u64);
        put_length(&mut out, node.len() as u64);
        out.extend(compressed);
        for number in [entries as u64, 0, entries as u64, 0] {
            put_length(&mut out, number);
        }
        out
    }

    #[test]
    fn a_stream_in_parts_has_the_same_bytes() {
        let mut stream = Stream::new();
        for ms in 1..1_000 {
            let strings = [&b"field"[..], b"value"];
            stream.append(StreamId { ms, seq: 0 }, strings.into_iter(), &Packing::default());
        }

        let packing = Packing::default();
        for group in [b"a", b"b"] {
            let mut apply = |op: GroupOp<'_>| stream.apply(StreamOp::Group(group, op), &packing);
            apply(GroupOp::SetPosition(GroupPosition::default()));

            for (ms, consumer) in (1..).zip([b"one", b"two", b"one"]) {
                let delivery = Delivery { at: 5, count: 1 };
                apply(GroupOp::SetConsumer(consumer, Activity::default()));
                apply(GroupOp::Assign(StreamId { ms, seq: 0 }, consumer, delivery));
            }
        }

        let mut whole = Vec::new();
        put_stream(&mut whole, &stream, kind::STREAM_3);

        let mut parts = Vec::new();
        put_length(&mut parts, stream.entries.blocks().len() as u64);

        let mut next = Some(StreamCursor::default());
        let mut written = 0;
        while let Some(from) = next {
            let max_len = parts.len() + 1;
            let mut part = PartWriter::new(&mut parts, max_len, written);
            next = put_stream_part(&mut part, &stream, kind::STREAM_3, from).break_value();
            written = part.written();
        }

        assert!(stream.entries.blocks().len() > 1);
        assert_eq!(parts, whole);
    }

    #[test]
    fn compression_counts_towards_the_expansion_of_a_node() {
        let is_accepted = |entries: i64| {
            let bytes = compressed_stream(entries);
            let mut reader = RdbReader::without_header(&bytes[..], 9);
            reader.stream(kind::STREAM).is_ok()
        };
        assert!(is_accepted(2));
        assert!(!is_accepted(100));
    }
}
