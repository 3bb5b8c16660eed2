//! libFuzzer entry point of the target `quic_endpoint`. Run it with
//! `cargo fuzz run --features libfuzzer -s none quic_endpoint`
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| corelane_fuzz::quic_endpoint(data));
