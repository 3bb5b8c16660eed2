//! libFuzzer entry point of the target `hyperloglog`. Run it with
//! `cargo fuzz run --features libfuzzer -s none hyperloglog`
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| corelane_fuzz::hyperloglog(data));
