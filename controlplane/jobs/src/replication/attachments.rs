//! Stores the rows of tasks after the JSON of a log record or snapshot, so that their bodies are
//! neither escaped nor parsed. Without tasks there is only the JSON, as in earlier releases.
//!
//! ```text
//! JSON | 0 | length u32 | rows | length u32 | rows | ...
//! ```

use std::ffi::CStr;
use std::io::{self, BufRead, Read, Write};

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

/// Writes rows after the JSON that `to` has just received.
pub(super) fn append(mut to: impl Write, rows: impl Iterator<Item = Rows>) -> io::Result<()> {
    for (index, Rows(rows)) in rows.enumerate() {
        if index == 0 {
            to.write_all(&[0])?;
        }
        to.write_all(&(rows.len() as u32).to_le_bytes())?;
        to.write_all(&rows)?;
    }
    Ok(())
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

/// Reads the rows after the JSON that `from` has just given, and passes them on one by one.
pub(super) fn read(from: &mut dyn BufRead, mut take: impl FnMut(Rows)) -> io::Result<()> {
    from.skip_until(0)?;

    while !from.fill_buf()?.is_empty() {
        let mut length = [0; 4];
        from.read_exact(&mut length)?;

        let length = u32::from_le_bytes(length).into();
        let mut rows = Vec::new();
        if Read::take(&mut *from, length).read_to_end(&mut rows)? as u64 != length {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        take(Rows(rows.into()));
    }
    Ok(())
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
