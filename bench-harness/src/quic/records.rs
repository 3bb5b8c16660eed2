//! The records in which the HTTP/3 client and [`super::Quic`] exchange the contents of streams.
//!
//! ```text
//! | kind: 1 byte | slot: 4 bytes | length: 4 bytes | payload |
//! ```
//!
//! A record is never split between two sends or two receive buffers.

pub(super) const HEADER_BYTES: usize = 9;

/// What a record says about the request in its slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// The payload continues the stream.
    Bytes,
    /// The payload ends the stream. A request is always one such record.
    LastBytes,
    /// The server has reset the stream. The payload is its code as text.
    Reset,
    /// The server will not process the request.
    Unprocessed,
    /// The server takes no further requests. The slot means nothing.
    GoAway,
}

const KINDS: [Kind; 5] =
    [Kind::Bytes, Kind::LastBytes, Kind::Reset, Kind::Unprocessed, Kind::GoAway];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Record<'a> {
    pub(crate) kind: Kind,
    /// The client's number for the request.
    pub(crate) slot: usize,
    pub(crate) payload: &'a [u8],
}

impl<'a> Record<'a> {
    pub(crate) fn write(self, out: &mut Vec<u8>) {
        out.push(self.kind as u8);
        out.extend_from_slice(&(self.slot as u32).to_ne_bytes());
        out.extend_from_slice(&(self.payload.len() as u32).to_ne_bytes());
        out.extend_from_slice(self.payload);
    }

    /// Removes the first record from `input`.
    pub(crate) fn read(input: &mut &'a [u8]) -> Option<Self> {
        let (kind, rest) = input.split_first()?;
        let (slot, rest) = rest.split_first_chunk::<4>()?;
        let (len, rest) = rest.split_first_chunk::<4>()?;
        let (payload, rest) = rest.split_at_checked(u32::from_ne_bytes(*len) as usize)?;
        *input = rest;

        let kind = *KINDS.get(usize::from(*kind))?;
        Some(Self { kind, slot: u32::from_ne_bytes(*slot) as usize, payload })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_are_read_as_they_were_written() {
        let records = KINDS.map(|kind| Record { kind, slot: 70_000, payload: b"text" });
        let mut bytes = Vec::new();
        records.iter().for_each(|record| record.write(&mut bytes));

        let mut input = &bytes[..];
        let read: Vec<_> = std::iter::from_fn(|| Record::read(&mut input)).collect();
        assert_eq!(read, records);
    }
}
