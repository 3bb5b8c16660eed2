//! HTTP/2 (RFC 9113) without I/O: bytes go in, events and bytes come out.
//!
//! A [`Connection`] exchanges header blocks with its user as HTTP/1.1 text. The strict parser and
//! the writers of HTTP/1.1 therefore serve both versions, and a request that was translated cannot
//! mean anything else to an HTTP/1.1 backend than it meant to the proxy.
//!
//! ```text
//! bytes -> Connection::receive -> Event::Head (as text), Data, Trailers, Reset
//! send_request, send_response, send_data, send_end -> frames, or a stream's queue -> pump
//! ```

pub(crate) mod budget;
mod connection;
mod discard;
mod error;
pub mod frame;
pub(crate) mod from_text;
pub mod hpack;
mod receive;
mod receive_control;
mod receive_headers;
mod send;
mod stream;
pub(crate) mod to_text;
mod window;

pub use connection::{Connection, Event, Role};
pub use error::{ConnectionError, ErrorCode};
pub use stream::StreamId;
pub use to_text::HeadText;

/// The first bytes that a client sends (RFC 9113 section 3.4).
pub const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
