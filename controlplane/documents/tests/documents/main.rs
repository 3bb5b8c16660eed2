//! Tests of the crate's public interface: manifests, incremental compilation and schedules.

#![forbid(unsafe_code)]

mod manifests;
mod recompile;
mod schedules;
