//! What every server on the event loop needs for its connections.
//!
//! Owns the table by key (`table`), buffers kept for reuse (`pool`), who has something to send
//! (`send_list`), how one payload after the other leaves (`send_state`) and a deadline that costs no timer a request (`deadline`). Knows no
//! protocol, and decides nothing about a connection.

#![forbid(unsafe_code)]

mod deadline;
mod pool;
mod receive_path;
mod send_list;
mod send_state;
mod table;

use shards::time::Nanos;

pub(crate) use deadline::Deadline;
pub(crate) use pool::{MAX_KEPT, NEW_BUFFER_BYTES, Pool};
pub(crate) use receive_path::ReceivePath;
pub(crate) use send_list::SendList;
pub(crate) use send_state::SendState;
pub(crate) use table::{Keyed, Table};

/// How long a peer may take to close after the last answer. It is awaited, since closing over
/// unread bytes would take the answer back (RFC 9293 section 3.6.1).
pub(crate) const LINGER: Nanos = Nanos::SECOND;
