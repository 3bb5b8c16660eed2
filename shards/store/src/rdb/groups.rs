//! Writes the consumer groups of a stream as RDB data, in parts.

use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use super::kind;
use super::part::PartWriter;
use crate::store::Stream;
use crate::store::types::stream::{ConsumerGroup, GroupPosition, StreamId};

/// The unit at which the encoding of a stream's groups continues.
#[derive(Clone, Debug, Default)]
pub(crate) struct GroupCursor {
    /// The group's rank by name.
    index: usize,
    unit: GroupUnit,
}

#[derive(Clone, Debug, Default)]
enum GroupUnit {
    #[default]
    Head,
    Pending(StreamId),
    ConsumerCount,
    /// A consumer's head, or one of its pending entries.
    Consumer(Arc<[u8]>, Option<StreamId>),
}

/// Appends the groups from `from` on.
/// Breaks with the next unit if the part has ended.
pub(super) fn put_groups(
    out: &mut PartWriter<'_>,
    stream: &Stream,
    kind: u8,
    mut from: GroupCursor,
) -> ControlFlow<GroupCursor> {
    for (index, (name, group)) in stream.groups.iter().enumerate().skip(from.index) {
        let first = std::mem::take(&mut from.unit);
        let cursor = |unit| GroupCursor { index, unit };

        put_pending(out, name, group, &first).map_break(cursor)?;
        put_consumers(out, group, kind, &first).map_break(cursor)?;
    }
    ControlFlow::Continue(())
}

/// Appends a group's head and its pending entries, unless `from` is after them.
fn put_pending(
    out: &mut PartWriter<'_>,
    name: &[u8],
    group: &ConsumerGroup,
    from: &GroupUnit,
) -> ControlFlow<GroupUnit> {
    let first_id = match from {
        GroupUnit::Head => {
            let GroupPosition { last_delivered, entries_read } = group.position;

            out.string(name);
            out.length(last_delivered.ms);
            out.length(last_delivered.seq);
            out.length(entries_read.unwrap_or(u64::MAX));
            out.length(group.pending.len() as u64);
            out.end_unit(|| GroupUnit::Head)?;

            StreamId::MIN
        }
        GroupUnit::Pending(id) => *id,
        GroupUnit::ConsumerCount | GroupUnit::Consumer(..) => return ControlFlow::Continue(()),
    };

    for (id, entry) in group.pending.range(first_id..) {
        out.bytes(&id.to_bits().to_be_bytes());
        out.bytes(&entry.delivery.at.to_le_bytes());
        out.length(entry.delivery.count);
        out.end_unit(|| GroupUnit::Pending(*id))?;
    }
    ControlFlow::Continue(())
}

fn put_consumers(
    out: &mut PartWriter<'_>,
    group: &ConsumerGroup,
    kind: u8,
    from: &GroupUnit,
) -> ControlFlow<GroupUnit> {
    let (first_name, mut resumed_id) = match from {
        GroupUnit::Consumer(name, id) => (Bound::Included(&**name), *id),
        _ => {
            out.length(group.consumers.len() as u64);
            out.end_unit(|| GroupUnit::ConsumerCount)?;
            (Bound::Unbounded, None)
        }
    };

    for (name, consumer) in group.consumers.range::<[u8], _>((first_name, Bound::Unbounded)) {
        if resumed_id.is_none() {
            out.string(name);
            out.bytes(&consumer.activity.seen_at.to_le_bytes());
            if kind >= kind::STREAM_3 {
                out.bytes(&consumer.activity.active_at.unwrap_or(u64::MAX).to_le_bytes());
            }
            out.length(consumer.pending.len() as u64);
            out.end_unit(|| GroupUnit::Consumer(name.clone(), None))?;
        }

        let first_id = resumed_id.take().unwrap_or(StreamId::MIN);
        for id in consumer.pending.range(first_id..) {
            out.bytes(&id.to_bits().to_be_bytes());
            out.end_unit(|| GroupUnit::Consumer(name.clone(), Some(*id)))?;
        }
    }
    ControlFlow::Continue(())
}
