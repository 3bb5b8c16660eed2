//! libFuzzer entry point of the target `http2_frames`. Run it with
//! `cargo fuzz run --features libfuzzer -s none http2_frames`
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| corelane_fuzz::http2_frames(data));
