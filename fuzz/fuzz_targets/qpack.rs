//! libFuzzer entry point of the target `qpack`. Run it with
//! `cargo fuzz run --features libfuzzer -s none qpack`
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| corelane_fuzz::qpack(data));
