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

/// One test at a time has the files.
fn alone() -> MutexGuard<'static, ()> {
    static ALONE: Mutex<()> = Mutex::new(());
    ALONE.lock().unwrap_or_else(PoisonError::into_inner)
}
