//! Twenty thousand idle connections, or as many as the limit of open files allows: what each costs,
//! and that the node goes on.
//!
//! A program of its own, since a test here takes all open files that a process may have.
//! `./test quick --in idle_connections --nocapture` shows the bytes of each.

#![forbid(unsafe_code)]

#[macro_use]
extern crate support;

mod http;
mod resp;

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Clients that speak at the same time. Each request in a burst touches one of the shard's shared
/// buffers, and how many arrive together is chance. A small burst keeps that out of the result.
const AT_A_TIME: usize = 25;

/// One test at a time has the files.
fn alone() -> MutexGuard<'static, ()> {
    static ALONE: Mutex<()> = Mutex::new(());
    ALONE.lock().unwrap_or_else(PoisonError::into_inner)
}
