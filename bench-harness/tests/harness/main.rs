//! `corelane-bench` as its users run it: against servers with known faults, and real ones.
//!
//! Judged by what the servers did, never by how fast this machine is.

#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used)]

mod cluster;
mod compare;
mod curve;
mod http2;
mod page;
mod redis;
mod run;
mod support;
mod tls;
mod wrk;
