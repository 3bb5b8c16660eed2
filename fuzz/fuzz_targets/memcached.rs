//! libFuzzer entry point of the target `memcached`. Run it with
//! `cargo fuzz run --features libfuzzer -s none memcached`
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| corelane_fuzz::memcached(data));
