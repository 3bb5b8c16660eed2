//! libFuzzer entry point of the target `json`. Run it with
//! `cargo fuzz run --features libfuzzer -s none json`
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| corelane_fuzz::json(data));
