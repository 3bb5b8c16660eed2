//! libFuzzer entry point of the target `restore`. Run it with
//! `cargo fuzz run --features libfuzzer -s none restore`
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| corelane_fuzz::restore(data));
