//! Opens 20,000 idle connections, or as many as the file descriptor limit allows, and checks their
//! memory cost and that the node keeps serving.
//!
//! This is a separate binary because each test uses up the file descriptors of the process. `./test
//! quick --in idle_connections --nocapture` prints the bytes per connection.

#![forbid(unsafe_code)]

#[macro_use]
extern crate support;

mod http;
mod resp;

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Number of clients that send at the same time. It is small because each concurrent request makes
/// one more of the shard's shared buffers resident, which would distort the measured memory per
/// connection.
const AT_A_TIME: usize = 25;

/// Number of connections that open before the measurement starts. They make the shard's receive
/// buffers resident and let the node finish its start: a few megabytes that vary between runs and do
/// not grow with the number of connections.
const WARM_UP: usize = 200 * AT_A_TIME;

/// Serializes the tests, because each needs all file descriptors.
fn alone() -> MutexGuard<'static, ()> {
    static ALONE: Mutex<()> = Mutex::new(());
    ALONE.lock().unwrap_or_else(PoisonError::into_inner)
}
