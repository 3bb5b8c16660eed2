//! End-to-end tests of `corelane-bench`, against real servers and mock servers with known faults.
//!
//! Assertions depend on the servers' behavior, never on the speed of the machine.

#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used)]

mod agents;
mod breakdowns;
mod cluster;
mod compare;
mod curve;
mod faults;
mod http2;
mod interrupts;
mod page;
mod pauses;
mod redis;
mod run;
mod scenarios;
mod shapes;
mod support;
mod targets;
mod templates;
mod tls;
mod virtual_node;
mod wrk;
