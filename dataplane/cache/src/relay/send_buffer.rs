//! The send buffer of a link to a primary, or of a client of the proxy port.

use driver::{ConnKey, Driver, Payload};
use shards::reply::Reply;

use crate::shard::LastOutput;

/// Maximum capacity that a buffer keeps while it is empty.
const KEPT_BYTES: usize = 64 << 10;

/// Empties a buffer, and frees it if it has grown large.
pub(crate) fn recycle<T>(buffer: &mut Vec<T>) {
    buffer.clear();
    if buffer.capacity() * size_of::<T>() > KEPT_BYTES {
        *buffer = Vec::new();
    }
}

#[derive(Default)]
pub(crate) struct SendBuffer {
    /// Bytes that have not been handed to the driver.
    pub(crate) queued: Reply,
    spare: Vec<u8>,
    /// Length of the payload that the driver is sending.
    in_flight: usize,
}

impl SendBuffer {
    /// Bytes that are queued or being sent.
    pub(crate) fn len(&self) -> usize {
        self.queued.bytes.len() + self.in_flight
    }

    pub(crate) fn extend(&mut self, bytes: &[u8]) {
        self.queued.bytes.extend_from_slice(bytes);
    }

    /// Hands the queued bytes to the driver, unless a send is in flight. Returns whether it did.
    pub(crate) fn flush(&mut self, driver: &mut impl Driver, key: ConnKey) -> bool {
        if self.in_flight > 0 || self.queued.bytes.is_empty() {
            return false;
        }
        let bytes = std::mem::replace(&mut self.queued.bytes, std::mem::take(&mut self.spare));
        self.in_flight = bytes.len();
        if let Some(payload) = driver.send(key, Payload::new(bytes, Vec::new())) {
            self.sent(payload);
        }
        true
    }

    /// Gives up the buffer of a client that has no further replies.
    pub(crate) fn into_last_output(self) -> LastOutput {
        let unsent = Some(Payload::new(self.queued.bytes, Vec::new()));

        LastOutput { unsent, is_sending: self.in_flight > 0, ..LastOutput::default() }
    }

    pub(crate) fn sent(&mut self, payload: Payload) {
        (self.in_flight, self.spare) = (0, payload.into_buffer());
        recycle(&mut self.spare);
    }
}
