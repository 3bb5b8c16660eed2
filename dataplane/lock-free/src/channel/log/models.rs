//! Loom models of the log: one order, complete catch-ups, the reuse of cells, stamps and wake-ups.

#![forbid(unsafe_code)]

use loom::sync::atomic::AtomicBool;
use loom::thread;

use super::*;
use crate::channel::doorbell::doorbell;

fn model(run: impl Fn() + Send + Sync + 'static) {
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound = Some(2);
    builder.check(run);
}

fn append(writer: &mut Writer<u8>, readers: &[usize], item: u8) {
    writer.append(readers.iter().map(|reader| (*reader, Box::new(item))), || 0);
}

fn read(reader: &mut Reader<u8>) -> Vec<(Stamp, u8)> {
    reader.catch_up();
    std::iter::from_fn(|| reader.pop()).map(|(stamp, item)| (stamp, *item)).collect()
}

#[test]
fn an_early_reader_sees_a_prefix_of_the_order() {
    model(|| {
        let (writers, mut readers) = log(2, 2, 1);
        let write = |(mut writer, item)| thread::spawn(move || append(&mut writer, &[0, 1], item));
        let threads: Vec<_> = writers.into_iter().zip(0..).map(write).collect();
        let mut early = read(&mut readers[0]);
        threads.into_iter().for_each(|thread| thread.join().unwrap());
        early.extend(read(&mut readers[0]));
        assert_eq!((early.len(), &early), (2, &read(&mut readers[1])));
    });
}

#[test]
fn a_catch_up_finds_what_another_reader_has_seen() {
    model(|| {
        let (mut writers, mut readers) = log(1, 2, 1);
        let (mut other, has_seen) = (readers.remove(1), Arc::new(AtomicBool::new(false)));
        let flag = has_seen.clone();
        let threads = [
            thread::spawn(move || append(&mut writers[0], &[0, 1], 1)),
            thread::spawn(move || flag.store(!read(&mut other).is_empty(), Release)),
        ];
        if has_seen.load(Acquire) {
            assert_eq!(read(&mut readers[0]).len(), 1);
        }
        threads.into_iter().for_each(|thread| thread.join().unwrap());
    });
}

#[test]
fn a_reused_cell_keeps_its_entries_apart() {
    model(|| {
        let (mut writers, mut readers) = log(1, 1, 1);
        let writing = thread::spawn(move || {
            for item in 1..=2 {
                while !writers[0].has_room() {
                    thread::yield_now();
                }
                writers[0].append([(0, Box::new(item))].into_iter(), || item.into());
            }
        });
        let mut seen = read(&mut readers[0]);
        while seen.len() < 2 {
            thread::yield_now();
            seen.extend(read(&mut readers[0]));
        }
        let stamp = |number| Stamp { number, time: number, is_claimed: false, tag: 0 };
        assert_eq!(seen, [(stamp(1), 1), (stamp(2), 2)]);
        writing.join().unwrap();
    });
}

#[test]
fn an_entry_precedes_a_claim_or_has_it() {
    model(|| {
        let (mut writers, mut readers) = log(1, 1, 1);
        let writing = thread::spawn(move || append(&mut writers[0], &[0], 1));
        readers[0].claim();
        read(&mut readers[0]);
        writing.join().unwrap();
        assert!(read(&mut readers[0]).iter().all(|(stamp, _)| stamp.is_claimed));
    });
}

#[test]
fn an_entry_precedes_a_time_or_has_it() {
    model(|| {
        let (mut writers, mut readers) = log(1, 1, 1);
        let wall = Arc::new(AtomicU64::new(1));
        let clock = wall.clone();
        let writing = thread::spawn(move || {
            writers[0].append([(0, Box::new(1))].into_iter(), || clock.fetch_add(0, AcqRel));
        });
        readers[0].advance_clock(wall.fetch_add(1, AcqRel) + 1);
        read(&mut readers[0]);
        writing.join().unwrap();
        assert!(read(&mut readers[0]).iter().all(|(stamp, _)| stamp.time == 2));
    });
}

#[test]
fn a_reader_sees_an_entry_or_is_woken() {
    model(|| {
        let (mut writers, mut readers) = log(1, 1, 1);
        let (mut parker, notifier) = doorbell();
        let writing = thread::spawn(move || {
            append(&mut writers[0], &[0], 1);
            notifier.needs_wakeup()
        });
        let has_read = !read(&mut readers[0]).is_empty();
        parker.prepare_to_park();
        let sleeps = !has_read && !readers[0].has_unread();
        assert!(writing.join().unwrap() || !sleeps);
    });
}

fn append_with_position(gate: &Gate, writer: &mut Writer<u8>, counter: &AtomicU64) {
    let entry = (Intent::Position, [(0, Box::new(1))].into_iter());
    gate.append(writer, entry, || 0, || counter.fetch_add(1, AcqRel) + 1);
}

#[test]
fn positions_grow_with_the_entries() {
    model(|| {
        let ((writers, mut readers), gate) = (log(2, 1, 1), Gate::default());
        let counter = Arc::new(AtomicU64::new(0));
        let write = |mut writer| {
            let (gate, counter) = (gate.clone(), counter.clone());
            thread::spawn(move || append_with_position(&gate, &mut writer, &counter))
        };
        let threads: Vec<_> = writers.into_iter().map(write).collect();
        threads.into_iter().for_each(|thread| thread.join().unwrap());
        let seen = read(&mut readers[0]);
        assert!(seen[0].0.position().unwrap() < seen[1].0.position().unwrap());
    });
}

#[test]
fn an_entry_is_found_by_settling_or_has_a_later_position() {
    model(|| {
        let ((mut writers, mut readers), gate) = (log(1, 1, 1), Gate::default());
        let counter = Arc::new(AtomicU64::new(0));
        let shared = (gate.clone(), counter.clone());
        let writing =
            thread::spawn(move || append_with_position(&shared.0, &mut writers[0], &shared.1));
        let own = counter.fetch_add(1, AcqRel) + 1;
        gate.settle(&mut readers[0]);
        let is_found = readers[0].unread().count() == 1;
        writing.join().unwrap();
        assert!(is_found || read(&mut readers[0])[0].0.position().unwrap() > own);
    });
}

#[test]
fn an_entry_precedes_the_closing_of_the_gate_or_takes_locks() {
    model(|| {
        let ((mut writers, mut readers), gate) = (log(1, 1, 1), Gate::default());
        let other = gate.clone();
        let writing = thread::spawn(move || {
            append_with_position(&other, &mut writers[0], &AtomicU64::new(0));
        });
        gate.close(&readers[0]);
        read(&mut readers[0]);
        writing.join().unwrap();
        assert!(read(&mut readers[0]).iter().all(|(stamp, _)| stamp.counts_as_lock()));
    });
}

/// The second reader stands for a shard that has run the entry's read, and then writes.
#[test]
fn a_position_that_follows_a_write_behind_an_entry_finds_that_entry() {
    model(|| {
        let ((mut writers, mut readers), gate) = (log(1, 2, 1), Gate::default());
        let counter = Arc::new(AtomicU64::new(0));
        let (shared, mut other) = ((gate.clone(), counter.clone()), readers.remove(1));
        let writing = thread::spawn(move || {
            let items = [0, 1].map(|reader| (reader, Box::new(1))).into_iter();
            shared.0.append(&mut writers[0], (Intent::LocksIfClosed, items), || 0, || 0);
            assert_eq!(read(&mut other).len(), 1);
            shared.1.fetch_add(1, AcqRel)
        });
        let own = counter.fetch_add(1, AcqRel);
        gate.settle(&mut readers[0]);
        let is_found = readers[0].unread().count() == 1;
        assert!(own < writing.join().unwrap() || is_found);
    });
}
