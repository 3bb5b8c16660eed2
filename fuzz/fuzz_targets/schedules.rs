//! libFuzzer entry point of the target `schedules`. Run it with
//! `cargo fuzz run --features libfuzzer -s none schedules`
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| corelane_fuzz::schedules(data));
