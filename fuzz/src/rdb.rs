//! Fuzzes the reader for RDB files from other servers, in which the checksum is optional.

use std::io::Cursor;

use store::rdb::{Entry, RdbReader, RdbWriter, Value};

/// Reads entries up to the first error, and checks that they round-trip through the writer.
pub fn rdb_files(data: &[u8]) {
    let Ok(mut reader) = RdbReader::new(data) else { return };
    let entries: Vec<Entry> = std::iter::from_fn(|| reader.next_entry().ok().flatten()).collect();
    let mut writer = RdbWriter::new(Cursor::new(Vec::new())).expect("memory");
    entries.iter().for_each(|entry| writer.add(entry).expect("memory"));
    let file = writer.finish().expect("memory").into_inner();
    let mut again = RdbReader::new(&file[..]).expect("our own file");
    let own = |entry: &&Entry| !matches!(entry.value, Value::Foreign(_));
    for entry in entries.iter().filter(own) {
        let read = again.next_entry().expect("our own file").expect("as many keys");
        if let (Value::Stream(read), Value::Stream(written)) = (&read.value, &entry.value) {
            // Files lack the time when a consumer was last active.
            assert_eq!(read.memory(), written.memory());
            continue;
        }
        // Compare the debug output, because a score may be NaN.
        assert_eq!(format!("{read:?}"), format!("{entry:?}"));
    }
    assert!(again.next_entry().expect("the checksum").is_none());
}
