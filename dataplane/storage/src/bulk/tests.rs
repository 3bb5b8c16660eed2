//! Large files arrive whole, although the disk and the executor transfer less than requested.

use super::*;
use crate::sim::{Faults, SimDisk};

const PATH: &str = "/data/file";

fn short_disk(seed: u64) -> SimDisk {
    let disk = SimDisk::new(seed);
    disk.set_faults(Faults { short_reads: true, short_writes: true, ..Faults::default() });
    disk
}

/// Writes a file of several chunks, with an overwrite across two blocks, and reads it back.
fn round_trip(bulk: &Bulk<SimDisk>) {
    let mut content: Vec<u8> =
        (0..2 * PIECE_BYTES + 3 * BLOCK_BYTES).map(|n| (n % 251) as u8).collect();
    let mut writer = bulk.writer(Path::new(PATH)).unwrap();
    writer.write(&content).unwrap();
    writer.write_over(BLOCK_BYTES as u64 - 2, b"over");
    content[BLOCK_BYTES - 2..][..4].copy_from_slice(b"over");
    writer.finish().unwrap();

    let (mut reader, mut read) = (bulk.reader(Path::new(PATH)).unwrap(), Vec::new());
    while let Some(piece) = reader.next_piece().unwrap() {
        read.extend_from_slice(piece);
    }
    assert!(read == content);
}

#[test]
#[ignore = "ci: slow"]
fn short_transfers_of_the_disk_are_continued() {
    (0..10).for_each(|seed| round_trip(&Bulk::plain(short_disk(seed))));
}

#[test]
fn short_and_failed_transfers_of_the_executor_are_repeated() {
    fn transferred(len: usize, is_write: bool) -> Outcome {
        if is_write { Outcome::Written(len) } else { Outcome::Read(Aligned::new(len)) }
    }
    let executors = [
        Ring::fake(|_, is_write| Some(transferred(0, is_write))),
        Ring::fake(|_, is_write| Some(transferred(BLOCK_BYTES, is_write))),
        Ring::fake(|_, _| Some(Outcome::Failed)),
    ];
    for ring in executors {
        round_trip(&Bulk::through(short_disk(1), ring));
    }
}

#[test]
fn a_file_that_shrinks_while_it_is_read_is_an_error() {
    let bulk = Bulk::plain(short_disk(1));
    round_trip(&bulk);
    let mut reader = bulk.reader(Path::new(PATH)).unwrap();
    bulk.disk().open(Path::new(PATH)).unwrap().truncate(BLOCK_BYTES as u64).unwrap();
    assert_eq!(reader.next_piece().unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
}

#[test]
fn a_file_is_not_finished_while_a_late_write_could_undo_an_overwrite() {
    for has_overwrite in [false, true] {
        let ring = Ring::fake(|_, _| None);
        let bulk = Bulk::through(SimDisk::new(1), ring.clone());
        let mut writer = bulk.writer(Path::new(PATH)).unwrap();
        writer.write(&vec![1; PIECE_BYTES]).unwrap();
        if has_overwrite {
            writer.write_over(0, b"over");
        }
        ring.time_out();
        let error = writer.finish().err().map(|error| error.kind());
        assert_eq!(error, has_overwrite.then_some(io::ErrorKind::TimedOut));
    }
}
