//! libFuzzer entry point of the target `stored_records`. Run it with
//! `cargo fuzz run --features libfuzzer -s none stored_records`
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| corelane_fuzz::stored_records(data));
