//! libFuzzer entry point of the target `redis_conf`. Run it with
//! `cargo fuzz run --features libfuzzer -s none redis_conf`
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| corelane_fuzz::redis_conf(data));
