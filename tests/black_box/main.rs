//! Black-box tests that drive the built binary with real clients, one file per feature.
//!
//! They form one test program, so that shared code is compiled once. Tests that need their own
//! process are separate programs next to this directory.

#![forbid(unsafe_code)]

#[macro_use]
extern crate support;

mod any_shards;
mod auth;
mod cache;
mod control;
mod jobs;
mod kubernetes;
mod mesh;
mod node;
mod proxy;
mod soak;
