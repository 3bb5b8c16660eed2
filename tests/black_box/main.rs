//! Black-box tests: the built binary, driven from outside by real clients, one file for each
//! capability.
//!
//! They are one program, so that what they share is compiled once. A test that needs a process of
//! its own is a file beside this folder.

#![forbid(unsafe_code)]

#[macro_use]
extern crate support;

mod any_shards;
mod cache;
mod control;
mod jobs;
mod kubernetes;
mod mesh;
mod node;
mod proxy;
