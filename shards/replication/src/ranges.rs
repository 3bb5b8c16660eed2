//! Joins the records that the primary's shards write for one FLUSHDB or SWAPDB.
//!
//! Each shard names its own slots. A replica with other shard boundaries would have to remove or
//! move those keys one by one, while a record for all slots takes constant time.

use std::borrow::Cow;

use base::ids::DbId;
use store::journal::{Record, SlotRange};

/// A FLUSHDB or SWAPDB limited to a range of hash slots: the database, the database to swap with
/// (`None` for a flush), and the range.
type RangeChange = (DbId, Option<DbId>, SlotRange);

/// Merges consecutive FLUSHDB or SWAPDB records for adjacent hash slot ranges in a journal `batch`,
/// and returns the resulting batch.
pub fn join_ranges(batch: &[u8]) -> Cow<'_, [u8]> {
    let (mut joined, mut copied) = (Vec::new(), 0);
    let (mut run, mut rest) = (Vec::<RangeChange>::new(), batch);
    while !rest.is_empty() {
        if Record::skip_keyed(&mut rest).is_some() {
            continue;
        }
        let start = batch.len() - rest.len();
        let change = match Record::next(&mut rest) {
            Ok(Some(Record::Emptied { db, slots })) => (db, None, slots),
            Ok(Some(Record::Swapped { db, with, slots })) => (db, Some(with), slots),
            _ => continue,
        };
        // Flushes can be reordered among themselves, and so can swaps of the same two databases.
        let commutes =
            |(db, with, _): &RangeChange| *with == change.1 && (with.is_none() || *db == change.0);
        if start > copied || !run.last().is_none_or(commutes) {
            write_run(&mut run, &mut joined);
            joined.extend_from_slice(&batch[copied..start]);
        }
        run.push(change);
        copied = batch.len() - rest.len();
    }
    if copied == 0 {
        return Cow::Borrowed(batch);
    }
    write_run(&mut run, &mut joined);
    joined.extend_from_slice(&batch[copied..]);
    Cow::Owned(joined)
}

fn write_run(run: &mut Vec<RangeChange>, out: &mut Vec<u8>) {
    run.sort_by_key(|(db, _, slots)| (db.0, *slots.start()));
    run.dedup_by(|(db, _, slots), (previous_db, _, previous)| {
        let is_adjacent = db == previous_db && previous.end().get() + 1 == slots.start().get();
        if is_adjacent {
            *previous = *previous.start()..=*slots.end();
        }
        is_adjacent
    });
    for (db, with, slots) in run.drain(..) {
        match with {
            Some(with) => Record::Swapped { db, with, slots }.encode(out),
            None => Record::Emptied { db, slots }.encode(out),
        }
    }
}

#[cfg(test)]
mod tests {
    use base::ids::SlotId;

    use super::*;

    #[test]
    fn only_changes_that_commute_are_joined() {
        let slots = |first, last| SlotId::new(first).unwrap()..=SlotId::new(last).unwrap();
        let flush = |db, first, last| Record::Emptied { db: DbId(db), slots: slots(first, last) };
        let swap = |with, first, last| Record::Swapped {
            db: DbId(0),
            with: DbId(with),
            slots: slots(first, last),
        };
        let other = || Record::Removed { db: DbId(0), slot: SlotId::FIRST, key: b"key" };
        let encode = |records: &[Record<'_>]| {
            let mut bytes = Vec::new();
            records.iter().for_each(|record| record.encode(&mut bytes));
            bytes
        };
        let all = [
            other(),
            flush(0, 10, 19),
            flush(1, 10, 19),
            flush(0, 0, 9),
            swap(1, 0, 9),
            swap(1, 10, 19),
            other(),
        ];
        let expected = [other(), flush(0, 0, 19), flush(1, 10, 19), swap(1, 0, 19), other()];
        assert_eq!(join_ranges(&encode(&all)), encode(&expected));
        let apart =
            encode(&[flush(0, 0, 9), other(), flush(0, 10, 19), swap(1, 0, 9), swap(2, 10, 19)]);
        assert_eq!(join_ranges(&apart), apart);
    }
}
