//! Frames: what one write brings to the disk, and how a reader knows that all of it came.
//!
//! A frame begins on a block, is at most 1 MiB long and is never written again once it has been
//! synced. Both checksums begin with the file's salt, so that neither a stored value nor what an
//! earlier use of the file left can pass for a frame.

#![forbid(unsafe_code)]

use super::{BLOCK_BYTES, Bytes, Position};

/// Length of a frame's head.
pub const FRAME_HEAD_BYTES: usize = 40;

/// The longest frame, with its head and what fills up its last block.
pub const MAX_FRAME_BYTES: usize = 1 << 20;

/// What the checksums of a file begin with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Salt(u32);

impl Salt {
    /// The salt that a file's header names.
    pub fn new(salt: u64) -> Self {
        Self(crc32c::crc32c(&salt.to_le_bytes()))
    }

    /// The salt with which these bytes have this checksum: the way back, for a file whose header is
    /// damaged. Any bytes have one, so only other checksums of the file show whether it is right.
    pub fn behind(bytes: &[u8], sum: u32) -> Self {
        // CRC-32C, least significant bit first. Its highest bit tells whether a step back has it.
        const POLYNOMIAL: u32 = 0x82F6_3B78;
        let before = bytes.iter().rev().fold(!sum, |mut state, byte| {
            for _ in 0..8 {
                let had = state >> 31;
                state = (state ^ (POLYNOMIAL * had)) << 1 | had;
            }
            state ^ u32::from(*byte)
        });
        Self(!before)
    }

    /// The checksum of some bytes.
    pub fn sum(self, bytes: &[u8]) -> u32 {
        crc32c::crc32c_append(self.0, bytes)
    }

    /// The checksum of bytes that follow on those with the checksum `sum`.
    pub fn sum_on(sum: u32, bytes: &[u8]) -> u32 {
        crc32c::crc32c_append(sum, bytes)
    }

    /// The checksum of no bytes at all, to go on from.
    pub fn start(self) -> u32 {
        self.0
    }
}

/// What comes before a frame's payload.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FrameHead {
    /// Length of the payload.
    pub len: u32,
    /// The frame's number, counted from 1 over all segments.
    pub sequence: u64,
    /// The last frame that was known to be on the disk when this one was written.
    pub synced: u64,
    /// The first batch that begins in the payload, or the next one where none does.
    pub position: Position,
    /// Where in the payload it begins; its length where none does.
    pub batch_at: u32,
}

impl FrameHead {
    /// Writes the head of a frame into its first bytes, from the payload behind them.
    pub fn seal(&self, frame: &mut [u8], salt: Salt) {
        let (head, rest) = frame.split_at_mut(FRAME_HEAD_BYTES);
        let sum = salt.sum(&rest[..self.len as usize]);
        head[0..4].copy_from_slice(&self.len.to_le_bytes());
        head[4..8].copy_from_slice(&sum.to_le_bytes());
        head[8..16].copy_from_slice(&self.sequence.to_le_bytes());
        head[16..24].copy_from_slice(&self.synced.to_le_bytes());
        head[24..32].copy_from_slice(&self.position.0.to_le_bytes());
        head[32..36].copy_from_slice(&self.batch_at.to_le_bytes());
        let sum = salt.sum(&head[..36]);
        head[36..40].copy_from_slice(&sum.to_le_bytes());
    }

    /// The head at the front of some bytes, and the checksum of its payload. None where there is
    /// none, or a damaged one.
    pub fn open(bytes: &[u8], salt: Salt) -> Option<(Self, u32)> {
        let head = bytes.first_chunk::<FRAME_HEAD_BYTES>()?;
        let mut rest = Bytes(head);
        let (len, payload_sum) = (rest.u32()?, rest.u32()?);
        let (sequence, synced) = (rest.u64()?, rest.u64()?);
        let (position, batch_at) = (Position(rest.u64()?), rest.u32()?);
        let sound = rest.u32()? == salt.sum(&head[..36])
            && len as usize <= MAX_FRAME_BYTES - FRAME_HEAD_BYTES
            && batch_at <= len;
        sound.then_some((Self { len, sequence, synced, position, batch_at }, payload_sum))
    }

    /// The salt of a file that has this frame, if the frame is sound.
    pub fn salt(bytes: &[u8]) -> Option<Salt> {
        let (head, sum) = bytes.first_chunk::<FRAME_HEAD_BYTES>()?.split_last_chunk()?;
        Some(Salt::behind(head, u32::from_le_bytes(*sum)))
    }

    /// Bytes that the frame takes in its file.
    pub fn frame_bytes(&self) -> usize {
        (FRAME_HEAD_BYTES + self.len as usize).next_multiple_of(BLOCK_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checksum_leads_back_to_its_salt() {
        for (salt, bytes) in
            [(7, &b""[..]), (u64::MAX, b"x"), (0, &[0; 36]), (1 << 40, b"corelane")]
        {
            let salt = Salt::new(salt);
            assert_eq!(Salt::behind(bytes, salt.sum(bytes)), salt, "{bytes:?}");
        }
    }
}
