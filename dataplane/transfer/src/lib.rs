//! Copies keys between Redis servers and RDB files, as a blocking client.
//!
//! An import uses only ordinary commands, so either side can be any Redis or Valkey.
//!
//! ```text
//! redis://HOST:PORT --SCAN--+--> Target --> node
//! FILE.rdb ------RdbReader--+                node --CL.EXPORT--> RdbWriter --> FILE.rdb
//! ```

#![forbid(unsafe_code)]

pub mod address;
mod connection;
pub mod counts;
pub mod destination;
mod expiry_hold;
mod flush_guard;
pub mod follow;
mod keys;
mod pieces;
mod psync;
mod replay;
pub mod restore;
pub mod server;
pub mod source;
pub mod target;
pub mod users;

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::time::UNIX_EPOCH;

use shards::time::UnixMs;
use store::rdb::{Entry, Value};

/// The file name that stands for standard input or output.
pub const STDIO_PATH: &str = "-";

/// Data from the source that is not passed to the key sink: unsupported keys and function
/// libraries.
#[derive(Default)]
pub struct LeftOut {
    /// Counts of unsupported keys, by type.
    keys: BTreeMap<&'static str, u64>,
    /// Source code of function libraries, which are written after the keys.
    pub libraries: Vec<Vec<u8>>,
}

impl LeftOut {
    /// Removes and counts the entries of unsupported types, and names each on standard error.
    fn remove_unsupported(&mut self, entries: &mut Vec<Entry>) {
        entries.retain(|entry| match entry.value {
            Value::Foreign(what) => {
                let key = entry.key.escape_ascii();
                // A closed pipe must not end an import that still has to restore expiry times.
                let _ =
                    writeln!(io::stderr(), "left out: \"{key}\" of database {} ({what})", entry.db);

                *self.keys.entry(what).or_default() += 1;
                false
            }
            _ => true,
        });
    }

    /// Fails if keys were left out, and names their types.
    pub fn result(&self) -> Result<(), String> {
        if self.keys.is_empty() {
            return Ok(());
        }
        let each: Vec<_> =
            self.keys.iter().map(|(what, count)| format!("{what}: {count}")).collect();
        Err(format!("keys of types that are not supported were left out ({})", each.join(", ")))
    }
}

/// Returns the current wall-clock time.
fn now() -> UnixMs {
    UnixMs(UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64)
}
