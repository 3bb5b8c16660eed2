//! The first 64 bytes of every file in a data directory: whose it is, what it is, and which
//! releases can read it.

#![forbid(unsafe_code)]

use std::fmt;

use crate::time::UnixMs;

use super::{Bytes, Position};

/// The version of all formats that this release writes, and the newest that it reads.
pub const VERSION: u16 = 1;

/// Length of a header. A file's content begins at the next block.
pub const HEADER_BYTES: usize = 64;

const MAGIC: [u8; 8] = *b"corelane";

/// What a file holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileKind {
    /// Which node the directory belongs to.
    Node,
    /// A segment of the cache's journal.
    Journal,
    /// The keys and values of a node at some time.
    Snapshot,
    /// A segment of a log of Raft's.
    Raft,
}

impl FileKind {
    const ALL: [Self; 4] = [Self::Node, Self::Journal, Self::Snapshot, Self::Raft];

    const fn bytes(self) -> [u8; 4] {
        match self {
            Self::Node => *b"node",
            Self::Journal => *b"jrnl",
            Self::Snapshot => *b"snap",
            Self::Raft => *b"raft",
        }
    }
}

/// Tells data directories apart; drawn when one is made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeId(pub u64);

/// See the module's text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileHeader {
    /// What the file holds.
    pub kind: FileKind,
    /// Whose it is.
    pub node: NodeId,
    /// A random number of this file's own, which goes into its checksums; in the node's file,
    /// the seed of its hashes.
    pub salt: u64,
    /// Of a segment: the sequence number of its first frame. What earlier segments hold from
    /// there on is void.
    pub first_frame: u64,
    /// Of a segment: the first batch in it. What earlier segments hold from there on is void.
    pub first_position: Position,
    /// When it was made.
    pub created: UnixMs,
}

/// Why a file is not read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeaderError {
    /// It is not one of ours, or its first bytes are gone.
    NotOurs,
    /// It is one of ours, and its header does not match its checksum.
    Damaged,
    /// A newer release wrote it.
    Version(u16),
    /// It is another file than its name says.
    Kind,
}

impl fmt::Display for HeaderError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotOurs => f.write_str("is not a file of corelane's"),
            Self::Damaged => f.write_str("has a damaged header"),
            Self::Version(version) => write!(
                f,
                "has format {version}, and this release reads formats up to {VERSION}: start the \
                 release that wrote it, or a later one"
            ),
            Self::Kind => f.write_str("is another kind of file than its name says"),
        }
    }
}

impl std::error::Error for HeaderError {}

impl FileHeader {
    /// The bytes of the header.
    pub fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut bytes = Vec::with_capacity(HEADER_BYTES);
        bytes.extend_from_slice(&MAGIC);
        bytes.extend_from_slice(&self.kind.bytes());
        bytes.extend_from_slice(&VERSION.to_le_bytes());
        bytes.extend_from_slice(&[0; 2]);
        let words =
            [self.node.0, self.salt, self.first_frame, self.first_position.0, self.created.0];
        words.iter().for_each(|word| bytes.extend_from_slice(&word.to_le_bytes()));
        bytes.extend_from_slice(&[0; 4]);
        bytes.extend_from_slice(&crc32c::crc32c(&bytes).to_le_bytes());
        bytes.try_into().expect("8 + 4 + 2 + 2 + 5 * 8 + 4 + 4 bytes")
    }

    /// Reads the header of a file that should be of this kind.
    ///
    /// # Errors
    /// When this release cannot read the file.
    pub fn decode(bytes: &[u8], kind: FileKind) -> Result<Self, HeaderError> {
        let header = bytes.first_chunk::<HEADER_BYTES>().ok_or(HeaderError::NotOurs)?;
        let mut rest = Bytes(header);
        if rest.take(MAGIC.len()) != Some(&MAGIC) {
            return Err(HeaderError::NotOurs);
        }
        let (body, sum) = header.split_at(HEADER_BYTES - 4);
        if crc32c::crc32c(body).to_le_bytes() != *sum {
            return Err(HeaderError::Damaged);
        }
        let found = rest.take(4).ok_or(HeaderError::NotOurs)?;
        let version = rest.u16().ok_or(HeaderError::NotOurs)?;
        let flags = rest.u16().ok_or(HeaderError::NotOurs)?;
        // Flags are for what an old release must not read as if they were not there.
        if version > VERSION || flags != 0 {
            return Err(HeaderError::Version(version));
        }
        if !FileKind::ALL.iter().any(|kind| kind.bytes() == *found) || kind.bytes() != *found {
            return Err(HeaderError::Kind);
        }
        let mut word = || rest.u64().ok_or(HeaderError::NotOurs);
        Ok(Self {
            kind,
            node: NodeId(word()?),
            salt: word()?,
            first_frame: word()?,
            first_position: Position(word()?),
            created: UnixMs(word()?),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEADER: FileHeader = FileHeader {
        kind: FileKind::Journal,
        node: NodeId(0x0102_0304_0506_0708),
        salt: 7,
        first_frame: 9,
        first_position: Position(11),
        created: UnixMs(13),
    };

    #[test]
    fn it_is_read_as_it_was_written() {
        let bytes = HEADER.encode();
        assert_eq!(FileHeader::decode(&bytes, FileKind::Journal), Ok(HEADER));
        assert_eq!(FileHeader::decode(&bytes, FileKind::Snapshot), Err(HeaderError::Kind));
        assert_eq!(FileHeader::decode(&bytes[..63], FileKind::Journal), Err(HeaderError::NotOurs));
    }

    #[test]
    fn every_changed_byte_is_seen() {
        for at in 0..HEADER_BYTES {
            let mut bytes = HEADER.encode();
            bytes[at] ^= 1;
            assert!(FileHeader::decode(&bytes, FileKind::Journal).is_err(), "byte {at}");
        }
    }

    #[test]
    fn a_newer_format_is_refused_with_what_to_do() {
        let mut bytes = HEADER.encode();
        bytes[12] = 2;
        let sum = crc32c::crc32c(&bytes[..60]).to_le_bytes();
        bytes[60..].copy_from_slice(&sum);
        let error = FileHeader::decode(&bytes, FileKind::Journal).unwrap_err();
        assert_eq!(error, HeaderError::Version(2));
        assert!(error.to_string().contains("start the release that wrote it"), "{error}");
    }
}
