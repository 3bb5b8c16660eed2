//! The 64-byte header of every file in a data directory: owner, file kind and format version.

#![forbid(unsafe_code)]

use std::fmt;

use crate::time::UnixMs;

use super::{Bytes, Position};

/// The version of all formats that this release writes, and the newest that it reads.
pub const VERSION: u16 = 1;

/// Length of a header. A file's content begins at the next block.
pub const HEADER_BYTES: usize = 64;

const MAGIC: [u8; 8] = *b"corelane";

/// The type of a file in a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileKind {
    /// The directory's identity file.
    Node,
    /// A segment of the cache's journal.
    Journal,
    /// The keys and values of a node at some time.
    Snapshot,
    /// A segment of a Raft log.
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

/// Random ID of a data directory, generated when it is created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeId(pub u64);

/// The header of a file in a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileHeader {
    /// The file's type.
    pub kind: FileKind,
    /// The data directory that the file belongs to.
    pub node: NodeId,
    /// Random seed of this file's checksums. In the identity file, it is the seed of the key hash.
    pub salt: u64,
    /// For a log segment: the sequence number of its first frame. If an earlier segment has frames
    /// with this or a higher number, they are invalid.
    pub first_frame: u64,
    /// For a log segment: the journal position of its first batch. If an earlier segment has
    /// batches at this or a later position, they are invalid.
    pub first_position: Position,
    /// Creation time of the file.
    pub created: UnixMs,
}

/// Error from decoding a file header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeaderError {
    /// The magic bytes are missing, or the file is too short.
    BadMagic,
    /// The header does not match its checksum.
    Damaged,
    /// The file has a newer format version (the given one), or unknown flags.
    Version(u16),
    /// The file kind is not the expected one.
    Kind,
}

impl fmt::Display for HeaderError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::BadMagic => f.write_str("is not a file of corelane's"),
            Self::Damaged => f.write_str("has a damaged header"),
            Self::Version(version) => write!(
                f,
                "has format {version}, and this release reads formats up to {VERSION}: start the \
                 release that wrote it, or a later one"
            ),
            Self::Kind => f.write_str("has the wrong file kind in its header"),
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

    /// Decodes a file header and checks that its file kind is `kind`.
    ///
    /// # Errors
    /// Fails if the header is missing, corrupt, too new or of another kind.
    pub fn decode(bytes: &[u8], kind: FileKind) -> Result<Self, HeaderError> {
        let header = bytes.first_chunk::<HEADER_BYTES>().ok_or(HeaderError::BadMagic)?;
        let mut rest = Bytes(header);
        if rest.take(MAGIC.len()) != Some(&MAGIC) {
            return Err(HeaderError::BadMagic);
        }
        let (body, sum) = header.split_at(HEADER_BYTES - 4);
        if crc32c::crc32c(body).to_le_bytes() != *sum {
            return Err(HeaderError::Damaged);
        }
        let found = rest.take(4).ok_or(HeaderError::BadMagic)?;
        let version = rest.u16().ok_or(HeaderError::BadMagic)?;
        let flags = rest.u16().ok_or(HeaderError::BadMagic)?;
        // A flag marks a feature that older releases must not ignore.
        if version > VERSION || flags != 0 {
            return Err(HeaderError::Version(version));
        }
        if !FileKind::ALL.iter().any(|kind| kind.bytes() == *found) || kind.bytes() != *found {
            return Err(HeaderError::Kind);
        }
        let mut word = || rest.u64().ok_or(HeaderError::BadMagic);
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
    fn header_round_trips() {
        let bytes = HEADER.encode();
        assert_eq!(FileHeader::decode(&bytes, FileKind::Journal), Ok(HEADER));
        assert_eq!(FileHeader::decode(&bytes, FileKind::Snapshot), Err(HeaderError::Kind));
        assert_eq!(FileHeader::decode(&bytes[..63], FileKind::Journal), Err(HeaderError::BadMagic));
    }

    #[test]
    fn corruption_of_any_byte_is_detected() {
        for at in 0..HEADER_BYTES {
            let mut bytes = HEADER.encode();
            bytes[at] ^= 1;
            assert!(FileHeader::decode(&bytes, FileKind::Journal).is_err(), "byte {at}");
        }
    }

    #[test]
    fn newer_format_is_rejected_with_advice() {
        let mut bytes = HEADER.encode();
        bytes[12] = 2;
        let sum = crc32c::crc32c(&bytes[..60]).to_le_bytes();
        bytes[60..].copy_from_slice(&sum);
        let error = FileHeader::decode(&bytes, FileKind::Journal).unwrap_err();
        assert_eq!(error, HeaderError::Version(2));
        assert!(error.to_string().contains("start the release that wrote it"), "{error}");
    }
}
