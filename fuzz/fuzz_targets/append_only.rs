//! libFuzzer entry point of the target `append_only`. Run it with
//! `cargo fuzz run --features libfuzzer -s none append_only`
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| corelane_fuzz::append_only(data));
