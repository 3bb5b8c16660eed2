//! Stores the rows of tasks after the JSON of a log record or snapshot, so that their bodies are
//! neither escaped nor parsed. Without tasks there is only the JSON, as in earlier releases.
//!
//! ```text
//! JSON | 0 | length u32 | rows | length u32 | rows | ...
//! ```

use std::ffi::CStr;

use crate::state::Change;
use crate::tasks::{Rows, TaskChange};

/// The rows that a record's JSON announces are missing.
#[derive(Debug, thiserror::Error)]
#[error("the tasks of a record are missing")]
pub(super) struct MissingRows;

/// The rows that changes add, in their order.
pub(super) fn rows_of(changes: &[Change]) -> impl Iterator<Item = Rows> {
    changes.iter().filter_map(|change| match change {
        Change::Task(TaskChange::Add { rows }) => Some(rows.clone()),
        _ => None,
    })
}

pub(super) fn append(json: &mut Vec<u8>, rows: impl Iterator<Item = Rows>) {
    for (index, Rows(rows)) in rows.enumerate() {
        json.extend((index == 0).then_some(0));
        json.extend((rows.len() as u32).to_le_bytes());
        json.extend_from_slice(&rows);
    }
}

/// Separates the JSON, which never contains NUL, from the rows after it.
pub(super) fn split(bytes: &[u8]) -> (&[u8], impl Iterator<Item = Rows>) {
    let json = CStr::from_bytes_until_nul(bytes).map_or(bytes, CStr::to_bytes);
    let mut rest = bytes.get(json.len() + 1..).unwrap_or_default();
    let rows = std::iter::from_fn(move || {
        let length = u32::from_le_bytes(rest.split_off(..4)?.try_into().ok()?);
        Some(Rows(rest.split_off(..length as usize)?.into()))
    });
    (json, rows)
}

/// Completes decoded changes with their rows.
pub(super) fn attach(
    changes: &mut [Change],
    mut stored: impl Iterator<Item = Rows>,
) -> Result<(), MissingRows> {
    for change in changes {
        if let Change::Task(TaskChange::Add { rows }) = change {
            *rows = stored.next().ok_or(MissingRows)?;
        }
    }
    Ok(())
}
