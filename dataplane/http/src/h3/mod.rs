//! HTTP/3 (RFC 9114) without I/O and without QUIC: the bytes of streams go in, and events come out.
//!
//! As with HTTP/2, heads and trailers are exchanged as HTTP/1.1 text, after the same validation.
//!
//! ```text
//! bidirectional stream  -> MessageReader::next -> Event::Head, Data, Trailers
//! unidirectional stream -> ControlReader::read
//! write::request, response, data, trailers, control_stream, goaway -> frames
//! ```

mod budget;
mod control;
mod error;
pub mod frame;
mod message;
pub mod qpack;
mod static_table;
#[cfg(test)]
mod tests;
pub mod write;

pub use budget::Budget;
pub use control::{ControlReader, Interest};
pub use error::{ConnectionError, Error, ErrorCode};
pub use message::{Event, MessageReader, StreamInput};

/// The name of HTTP/3 in ALPN.
pub const ALPN: &[u8] = b"h3";
