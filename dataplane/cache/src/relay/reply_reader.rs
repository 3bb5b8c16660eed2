//! Splits what a server sends on a relayed connection into the acceptance byte and complete replies.

use super::ACCEPTED;
use crate::resp::ReplyScanner;

/// Capacity that the buffer of an incomplete reply keeps beyond twice its length.
const SPARE_BYTES: usize = 16 << 10;

/// The server has rejected the connection, or has sent something else than replies.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the server has sent no valid reply")]
pub(crate) struct InvalidReply;

#[derive(Default)]
pub(crate) struct ReplyReader {
    is_accepted: bool,
    /// The beginning of an incomplete reply.
    partial: Vec<u8>,
    scanner: ReplyScanner,
}

impl ReplyReader {
    pub(crate) fn is_accepted(&self) -> bool {
        self.is_accepted
    }

    /// The size so far of the reply that the server is sending.
    pub(crate) fn partial_len(&self) -> usize {
        self.partial.len()
    }

    /// Passes each complete reply or push in `bytes` to `deliver`. After an error the connection must
    /// be closed.
    pub(crate) fn receive<E: From<InvalidReply>>(
        &mut self,
        mut bytes: &[u8],
        mut deliver: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        if !self.is_accepted {
            bytes = bytes.strip_prefix(&[ACCEPTED]).ok_or(InvalidReply)?;
            self.is_accepted = true;
        }
        let is_buffered = !self.partial.is_empty();
        if is_buffered {
            self.partial.extend_from_slice(bytes);
        }
        let (input, mut used) = (if is_buffered { &self.partial } else { bytes }, 0);
        while let Some(len) = self.scanner.advance(&input[used..]).map_err(|_| InvalidReply)? {
            deliver(&input[used..used + len])?;
            used += len;
        }
        if !is_buffered {
            self.partial.extend_from_slice(&bytes[used..]);
        } else if used > 0 {
            self.partial.drain(..used);
            self.partial.shrink_to(2 * self.partial.len() + SPARE_BYTES);
        }
        Ok(())
    }
}
