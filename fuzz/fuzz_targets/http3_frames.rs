//! libFuzzer entry point of the target `http3_frames`. Run it with
//! `cargo fuzz run --features libfuzzer -s none http3_frames`
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| corelane_fuzz::http3_frames(data));
