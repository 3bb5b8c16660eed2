//! libFuzzer entry point of the target `rdb_files`. Run it with
//! `cargo fuzz run --features libfuzzer -s none rdb_files`
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| corelane_fuzz::rdb_files(data));
