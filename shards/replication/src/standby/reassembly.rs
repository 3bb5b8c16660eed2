//! Reassembles the messages of a standby's stream, in which each follows its length.

use super::incoming::StreamError;
use crate::message::Message;

const LENGTH_BYTES: usize = size_of::<u64>();

/// The received part of the next message. Its records arrive in the buffer that the message keeps.
#[derive(Debug, Default)]
pub(super) struct Reassembly {
    length: Vec<u8>,
    head: Vec<u8>,
    records: Vec<u8>,
}

impl Reassembly {
    /// The size of the unfinished message; 0 while that is unknown.
    pub(super) fn message_bytes(&self) -> usize {
        self.length.first_chunk().map_or(0, |length| u64::from_le_bytes(*length) as usize)
    }

    /// The bytes of the unfinished message that are still to come.
    pub(super) fn missing_bytes(&self) -> usize {
        self.message_bytes() - self.head.len() - self.records.len()
    }

    /// Consumes `input` up to the end of the next message. Returns `None` if that needs more input.
    pub(super) fn next_message(
        &mut self,
        input: &mut &[u8],
    ) -> Result<Option<Message>, StreamError> {
        let missing_length = LENGTH_BYTES - self.length.len();
        self.length.extend_from_slice(take(input, missing_length));
        if self.length.len() < LENGTH_BYTES {
            return Ok(None);
        }

        let mut body = take(input, self.missing_bytes());
        while !body.is_empty() && self.head.len() < Message::head_bytes(&self.head) {
            let missing_head = Message::head_bytes(&self.head) - self.head.len();
            self.head.extend_from_slice(take(&mut body, missing_head));
        }
        self.records.extend_from_slice(body);
        if self.missing_bytes() > 0 {
            return Ok(None);
        }

        let message = Message::decode_parts(&self.head, std::mem::take(&mut self.records));
        self.length.clear();
        self.head.clear();
        message.map(Some).map_err(|_| StreamError::Message)
    }
}

/// Removes and returns up to `max` leading bytes.
fn take<'a>(input: &mut &'a [u8], max: usize) -> &'a [u8] {
    let (taken, rest) = input.split_at(max.min(input.len()));
    *input = rest;
    taken
}
