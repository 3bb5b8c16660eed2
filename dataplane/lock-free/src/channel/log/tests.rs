//! Tests of the log in one thread, and on real threads.

use super::*;

fn append(writer: &mut Writer<u32>, readers: &[usize], item: u32, now: u64) {
    writer.append(readers.iter().map(|reader| (*reader, Box::new(item))), || now);
}

fn read(reader: &mut Reader<u32>) -> Vec<(u32, u64, bool)> {
    reader.catch_up();
    let items = std::iter::from_fn(|| reader.pop());
    items.map(|(stamp, item)| (*item, stamp.time, stamp.is_claimed)).collect()
}

#[test]
fn only_a_named_reader_can_fill_the_log() {
    let (mut writers, mut readers) = log(2, 2, 2);
    for item in 0..100 {
        append(&mut writers[0], &[0], item, 0);
        assert!(readers[0].has_unread() && !readers[1].has_unread());
        assert_eq!(read(&mut readers[0]), [(item, 0, false)]);
    }
    append(&mut writers[1], &[0, 1], 1, 0);
    append(&mut writers[0], &[1], 2, 0);
    append(&mut writers[1], &[1], 3, 0);
    read(&mut readers[0]);
    assert!(writers[0].has_room() && !writers[1].has_room());
    assert_eq!(read(&mut readers[1]), [1, 2, 3].map(|item| (item, 0, false)));
    assert!(writers[1].has_room());
}

#[test]
fn entries_have_the_claims_and_the_time_of_their_place() {
    let (mut writers, mut readers) = log(1, 2, 4);
    append(&mut writers[0], &[0], 1, 10);
    readers[1].claim();
    append(&mut writers[0], &[0], 2, 20);
    readers[1].unclaim();
    // A reader publishes a later time while the writer is preempted after reading its clock.
    let late_clock = || {
        readers[1].advance_clock(40);
        30
    };
    writers[0].append([(0, Box::new(3))].into_iter(), late_clock);
    append(&mut writers[0], &[0], 4, 5); // the clock has been set back
    let expected = [(1, 10, false), (2, 20, true), (3, 40, false), (4, 5, false)];
    assert_eq!(read(&mut readers[0]), expected);
}

#[test]
fn entries_get_positions_only_while_nothing_is_locked() {
    let ((mut writers, mut readers), gate, mut last) = (log(1, 1, 8), Gate::default(), 0);
    let mut append = |intent| {
        let take = || {
            last += 1;
            last
        };
        gate.append(&mut writers[0], (intent, [(0, Box::new(0))].into_iter()), || 0, take)
    };
    assert_eq!((append(Intent::LocksIfClaimed), append(Intent::Position)), (None, Some(1)));
    gate.close(&readers[0]);
    assert_eq!((append(Intent::Position), gate.is_draining(&readers[0])), (None, false));
    gate.reopen();
    assert_eq!((append(Intent::Position), gate.is_draining(&readers[0])), (None, true));
    gate.remove_locks(2);
    assert_eq!(append(Intent::Position), Some(2));
    readers[0].catch_up();
    let stamps: Vec<_> =
        readers[0].unread().map(|it| (it.position(), it.counts_as_lock())).collect();
    let locks = (None, true);
    assert_eq!(stamps, [(None, false), (Some(1), false), locks, locks, (Some(2), false)]);
}

#[test]
fn threads_agree_on_the_order() {
    const THREADS: u32 = 3;
    const ENTRIES: u32 = 300;
    let (writers, readers) = log(THREADS as usize, THREADS as usize, 2);
    let run = |((mut writer, mut reader), thread): ((Writer<u32>, Reader<u32>), u32)| {
        std::thread::spawn(move || {
            let (mut seen, mut appended) = (Vec::new(), 0);
            while seen.len() < (THREADS * ENTRIES) as usize {
                if appended < ENTRIES && writer.has_room() {
                    append(&mut writer, &[0, 1, 2], thread * ENTRIES + appended, 0);
                    appended += 1;
                } else {
                    std::thread::yield_now();
                }
                seen.extend(read(&mut reader));
            }
            // The rings are freed after the join, since ThreadSanitizer misses the fence in `Arc`.
            (seen, writer, reader)
        })
    };
    let threads: Vec<_> = writers.into_iter().zip(readers).zip(0..).map(run).collect();
    let results: Vec<_> = threads.into_iter().map(|thread| thread.join().unwrap()).collect();
    assert!(results.iter().all(|(order, ..)| *order == results[0].0));
}
