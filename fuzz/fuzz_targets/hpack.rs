//! libFuzzer entry point of the target `hpack`. Run it with
//! `cargo fuzz run --features libfuzzer -s none hpack`
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| corelane_fuzz::hpack(data));
