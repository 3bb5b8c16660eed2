//! HTTP/1.1 messages (RFC 9112): parsing and writing heads and chunks.
//!
//! Types shared by all HTTP versions are in the parent module.

pub(super) mod chunked;
pub(super) mod framing;
pub(super) mod request;
pub(super) mod response;
pub(super) mod scan;
pub mod write;
