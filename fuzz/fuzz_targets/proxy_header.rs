//! libFuzzer entry point of the target `proxy_header`. Run it with
//! `cargo fuzz run --features libfuzzer -s none proxy_header`
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| corelane_fuzz::proxy_header(data));
