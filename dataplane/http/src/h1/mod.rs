//! HTTP/1.1 messages (RFC 9112): parsing and writing heads and chunks.
//!
//! Types shared by all HTTP versions are in the parent module.

pub(crate) mod chunked;
pub(crate) mod framing;
pub(crate) mod request;
pub(crate) mod response;
pub(crate) mod scan;
pub mod write;
