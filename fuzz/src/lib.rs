//! Properties that must hold for any input, with one function per fuzz target.
//!
//! This crate has no fuzzing engine. libFuzzer calls the functions from `fuzz_targets/`, and `cargo
//! test` replays the corpus and mutations of it.

#![forbid(unsafe_code)]

mod commands;
mod config_files;
mod http1;
mod http2;
mod http3;
mod json;
mod manifests;
mod memcached;
mod proxy_header;
mod quic;
mod raft_wire;
mod rdb;
mod resp_parser;
mod schedules;
mod stored;
mod values;

pub use commands::commands;
pub use config_files::{append_only, redis_conf};
pub use http1::{http1_chunked, http1_request, http1_response};
pub use http2::{hpack, http2_frames};
pub use http3::{http3_frames, qpack};
pub use json::json;
pub use manifests::manifests;
pub use memcached::memcached;
pub use proxy_header::proxy_header;
pub use quic::quic_endpoint;
pub use raft_wire::raft_wire;
pub use rdb::rdb_files;
pub use resp_parser::{requests, resp_parser};
pub use schedules::schedules;
pub use stored::stored_records;
pub use values::{hyperloglog, restore};
