//! libFuzzer entry point of the target `raft_wire`. Run it with
//! `cargo fuzz run --features libfuzzer -s none raft_wire`
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| corelane_fuzz::raft_wire(data));
