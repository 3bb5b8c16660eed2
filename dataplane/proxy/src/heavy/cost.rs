//! Estimated times of the proxy's work, for [`base::spend`].
//!
//! On a real shard they mostly decide when the clock is read. In the simulator they are the clock.

/// Parsing and routing a request, and queuing it for a backend.
pub(crate) const REQUEST_NS: u64 = 2_000;
/// Opening a socket and starting to connect it.
pub(crate) const DIAL_NS: u64 = 25_000;
/// The first flight of a TLS client, or of a QUIC server with an ECDSA key.
pub(crate) const HANDSHAKE_NS: u64 = 150_000;
/// A message between the response caches of two shards, which may free a response.
pub(crate) const CACHE_MESSAGE_NS: u64 = 1_000;
/// The least that one step of heavy work costs.
pub(crate) const STEP_NS: u64 = 2_000;

/// Copying `len` bytes, or passing them to a TCP socket.
pub(crate) const fn of_copy(len: usize) -> u64 {
    len as u64 / 4
}

/// Receiving `len` bytes, and encrypting or decrypting them on their way to another socket.
pub(crate) const fn of_forwarding(len: usize) -> u64 {
    len as u64
}
