//! Lists the changes that rebuild a stream, so that a snapshot can write it in pieces of any size.

use std::ops::Bound::{self, Excluded, Included, Unbounded};

use super::{ConsumerGroup, GroupOp, Stream, StreamId, StreamOp};
use crate::pace;

/// The last item that an export has written. Items are written in the order of this type.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ExportCursor {
    #[default]
    Start,
    /// A group's position, and then each of its consumers.
    Group {
        group: Box<[u8]>,
        consumer: Option<Box<[u8]>>,
    },
    Retention,
    /// A message of an idempotent producer.
    Message(StreamId),
    Entry(StreamId),
    Pending {
        group: Box<[u8]>,
        id: StreamId,
    },
}

impl ExportCursor {
    /// The item that `op` writes. `None` for the counters, which come last, and for removals.
    fn of(op: StreamOp<'_>) -> Option<Self> {
        Some(match op {
            StreamOp::Group(group, GroupOp::SetPosition(_)) => {
                Self::Group { group: group.into(), consumer: None }
            }
            StreamOp::Group(group, GroupOp::SetConsumer(consumer, _)) => {
                Self::Group { group: group.into(), consumer: Some(consumer.into()) }
            }
            StreamOp::SetRetention(_) => Self::Retention,
            StreamOp::Remember(id, _) => Self::Message(id),
            StreamOp::Append(entry) => Self::Entry(entry.id),
            StreamOp::Group(group, GroupOp::Assign(id, ..)) => {
                Self::Pending { group: group.into(), id }
            }
            _ => return None,
        })
    }

    /// Whether the rest of the export includes the result of `change`. Such a change must not be
    /// written early, since an item can depend on those before it.
    pub(crate) fn is_before(&self, change: StreamOp<'_>) -> bool {
        Self::of(change).is_some_and(|item| *self < item)
    }

    fn is_in_groups(&self) -> bool {
        *self < Self::Retention
    }
}

impl Stream {
    /// Emits the changes that rebuild the next `count` items after `cursor`. Returns the next cursor,
    /// or `None` at the end.
    pub(crate) fn export(
        &self,
        cursor: &ExportCursor,
        count: usize,
        emit: &mut dyn FnMut(StreamOp<'_>),
    ) -> Option<ExportCursor> {
        let items = (self.groups_after(cursor))
            .chain(self.messages_after(cursor))
            .chain(self.entries_after(cursor))
            .chain(self.pending_after(cursor))
            .chain([StreamOp::SetCounters(self.counters)]);

        let last = items.take(count.max(1)).inspect(|op| emit(*op)).last()?;
        ExportCursor::of(last)
    }

    fn groups_from<'a>(
        &'a self,
        first: Bound<&[u8]>,
    ) -> impl Iterator<Item = (&'a [u8], &'a ConsumerGroup)> + use<'a> {
        let groups = self.groups.range::<[u8], _>((first, Unbounded));

        pace::each(groups).map(|(name, group)| (&**name, group))
    }

    fn groups_after<'a>(&'a self, cursor: &'a ExportCursor) -> impl Iterator<Item = StreamOp<'a>> {
        let first = match cursor {
            ExportCursor::Group { group, .. } => Included(&**group),
            _ => Unbounded,
        };
        let groups = self.groups_from(first).take_while(|_| cursor.is_in_groups());

        groups.flat_map(move |(name, group)| {
            let mut position = Some(GroupOp::SetPosition(group.position));
            let mut after = Unbounded;
            if let ExportCursor::Group { group: current, consumer } = cursor
                && **current == *name
            {
                position = None;
                after = consumer.as_deref().map_or(Unbounded, Excluded);
            }

            let consumers = group.consumers.range::<[u8], _>((after, Unbounded));
            let consumers =
                consumers.map(|(name, state)| GroupOp::SetConsumer(name, state.activity));
            position.into_iter().chain(consumers).map(move |op| StreamOp::Group(name, op))
        })
    }

    fn messages_after<'a>(&'a self, cursor: &ExportCursor) -> impl Iterator<Item = StreamOp<'a>> {
        let after = match cursor {
            ExportCursor::Message(id) => Some(Excluded(*id)),
            _ => (*cursor <= ExportCursor::Retention).then_some(Unbounded),
        };
        let idempotency = self.idempotency.as_deref();

        let retention = idempotency.filter(|_| cursor.is_in_groups());
        let retention = retention.map(|it| StreamOp::SetRetention(it.retention));
        let messages = idempotency.zip(after).into_iter().flat_map(|(it, after)| it.export(after));

        retention.into_iter().chain(messages)
    }

    fn entries_after<'a>(&'a self, cursor: &ExportCursor) -> impl Iterator<Item = StreamOp<'a>> {
        let after = match cursor {
            ExportCursor::Entry(id) => *id,
            ExportCursor::Pending { .. } => StreamId::MAX,
            _ => StreamId::MIN,
        };

        let entries = self.entries.range(after, StreamId::MAX);
        entries.filter(move |entry| entry.id > after).map(StreamOp::Append)
    }

    fn pending_after<'a>(&'a self, cursor: &'a ExportCursor) -> impl Iterator<Item = StreamOp<'a>> {
        let first = match cursor {
            ExportCursor::Pending { group, .. } => Included(&**group),
            _ => Unbounded,
        };

        self.groups_from(first).flat_map(move |(name, group)| {
            let after = match cursor {
                ExportCursor::Pending { group, id } if **group == *name => Excluded(*id),
                _ => Unbounded,
            };

            group.pending.range((after, Unbounded)).map(move |(id, entry)| {
                StreamOp::Group(name, GroupOp::Assign(*id, &entry.consumer, entry.delivery))
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::store::Packing;
    use crate::store::types::stream::{Activity, Delivery, GroupPosition, MessageKey, Retention};

    /// A random change: its kind, its group, and a number for its consumer, entry or message.
    type Step = (u8, u8, u8);

    /// A stream, and the copy that its export rebuilds.
    struct Export {
        original: Stream,
        copy: Stream,
        cursor: Option<ExportCursor>,
    }

    impl Export {
        fn new() -> Self {
            Self { original: Stream::new(), copy: Stream::new(), cursor: Some(ExportCursor::Start) }
        }

        /// Copies the next items, and returns their number.
        fn advance(&mut self, count: usize) -> usize {
            let Some(cursor) = &self.cursor else { return 0 };
            let mut items = 0;

            self.cursor = self.original.export(cursor, count, &mut |op| {
                self.copy.apply(op, &Packing::default());
                items += 1;
            });
            items
        }

        fn apply(&mut self, op: StreamOp<'_>) {
            let is_exported_later = self.cursor.as_ref().is_some_and(|it| it.is_before(op));

            if self.original.apply(op, &Packing::default()) && !is_exported_later {
                self.copy.apply(op, &Packing::default());
            }
        }

        fn append(&mut self, key: MessageKey) {
            let id = StreamId { ms: self.original.counters.last_id.ms + 1, seq: 0 };
            let mut source = Stream::new();
            source.append(id, [&b"field"[..], b"value"].into_iter(), &Packing::default());

            self.apply(StreamOp::Append(source.entries.first().unwrap()));
            self.apply(StreamOp::Remember(id, key));
        }

        fn change(&mut self, step: Step) {
            let (kind, group, number) = step;
            let group = [group];
            let consumer = [number % 5];
            let at = u64::from(number);
            let id = StreamId { ms: 1 + at % 16, seq: 0 };

            let op = match kind {
                0..=2 => {
                    GroupOp::SetPosition(GroupPosition { last_delivered: id, entries_read: None })
                }
                3..=6 => GroupOp::SetConsumer(&consumer, Activity { seen_at: at, active_at: None }),
                7..=12 => GroupOp::Assign(id, &consumer, Delivery { at, count: 1 }),
                13 => GroupOp::Acknowledge(id),
                14 => GroupOp::RemoveConsumer(&consumer),
                15 => GroupOp::Destroy,
                16 => return self.apply(StreamOp::Delete(id)),
                17 => {
                    let retention = Retention { seconds: 100, per_producer: 2 + at % 2 };
                    return self.apply(StreamOp::SetRetention(retention));
                }
                _ => {
                    let key = MessageKey { producer: group[0].into(), message: consumer[0].into() };
                    return self.append(key);
                }
            };
            self.apply(StreamOp::Group(&group, op));
        }
    }

    fn steps(max_len: usize) -> impl Strategy<Value = Vec<Step>> {
        prop::collection::vec((0..22u8, 0..3u8, any::<u8>()), 0..max_len)
    }

    /// All that `stream` holds, as journal records.
    fn encoded(stream: &Stream) -> Vec<u8> {
        let mut out = Vec::new();
        stream.export(&ExportCursor::Start, usize::MAX, &mut |op| op.encode(&mut out));
        out
    }

    proptest! {
        #[test]
        fn an_export_in_pieces_follows_concurrent_changes(
            before in steps(120),
            during in steps(60),
            count in 1..4usize,
        ) {
            let mut export = Export::new();
            before.into_iter().for_each(|step| export.change(step));
            export.copy = Stream::new();

            for step in during {
                prop_assert!(export.advance(count) <= count);
                export.change(step);
            }
            while export.cursor.is_some() {
                prop_assert!(export.advance(count) <= count);
            }

            prop_assert_eq!(&export.copy.groups, &export.original.groups);
            prop_assert_eq!(&export.copy.idempotency, &export.original.idempotency);
            prop_assert_eq!(export.copy.entries.len(), export.original.entries.len());
            prop_assert_eq!(encoded(&export.copy), encoded(&export.original));
        }
    }
}
