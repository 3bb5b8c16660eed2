//! `cargo fuzz run --features libfuzzer -s none hyperloglog`
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| corelane_fuzz::hyperloglog(data));
