//! Protocol-independent building blocks for the connections of a server.
//!
//! These are the connection table (`table`), a buffer pool (`pool`), the list of connections with
//! output (`send_list`), the state of a send (`send_state`) and cheap deadlines (`deadline`).

#![forbid(unsafe_code)]

mod deadline;
mod pool;
mod receive_path;
mod send_list;
mod send_state;
mod table;

use base::time::Nanos;

pub use deadline::Deadline;
pub use pool::{MAX_KEPT, NEW_BUFFER_BYTES, Pool};
pub use receive_path::ReceivePath;
pub use send_list::SendList;
pub use send_state::{Delivery, SendState};
pub use table::{Keyed, Table};

/// How long a peer gets to close after the last response. Closing with unread input would send a
/// reset and discard that response (RFC 9293 section 3.6.1).
pub const LINGER: Nanos = Nanos::SECOND;
