//! A static file that has been looked up: its validators, its content and its variants.

use std::path::PathBuf;
use std::sync::Arc;

use routing::config::extension_filters::Encoding;

use super::OpenFile;
use super::open_file::Version;
use super::search::Location;
use crate::date::imf_fixdate;
use crate::filter::compression::AcceptEncoding;

/// The start of 1990. Build tools give all files one earlier modification time: Nix 1970, zip 1980
/// and npm 1985.
const MIN_REAL_MODIFIED_SECONDS: u64 = 631_152_000;

/// A static file with its precompressed variants, such as `.gz` or `.br`.
#[derive(Debug)]
pub(crate) struct Asset {
    pub(crate) media_type: &'static str,
    /// The name of the index file, if the request named its directory.
    pub(crate) index: Option<String>,
    pub(crate) identity: Representation,
    pub(crate) encoded: Vec<Representation>,
    /// The root without symbolic links, if [`super::Root::resolving`] has asked for it.
    pub(crate) real_root: Option<PathBuf>,
    /// The hash of the file cache key, which the shard fills in.
    pub(super) hash: u64,
}

/// One encoding of an [`Asset`]: the original file or a precompressed variant.
#[derive(Debug)]
pub(crate) struct Representation {
    pub(crate) encoding: Option<Encoding>,
    pub(crate) len: u64,
    pub(crate) etag: String,
    pub(crate) modified_seconds: u64,
    /// `modified_seconds` as an HTTP date.
    pub(crate) last_modified: [u8; 29],
    pub(crate) content: Content,
    pub(super) version: Version,
    /// The CRC-32 of a [`Content::File`], if this lookup has read all of it.
    pub(super) checksum: Option<u32>,
    /// Set by a file thread if the shard can open the file by itself.
    pub(super) location: Option<Location>,
}

/// The storage of a locally generated body: memory or an open file.
#[derive(Clone, Debug)]
pub(crate) enum Content {
    Memory(Arc<[u8]>),
    File(Arc<OpenFile>),
}

impl Asset {
    pub(super) fn new(
        media_type: &'static str,
        index: Option<String>,
        identity: Representation,
        encoded: Vec<Representation>,
    ) -> Self {
        Self { media_type, index, identity, encoded, real_root: None, hash: 0 }
    }

    /// The sibling with the best of the `accepted` encodings, or else the original.
    pub(crate) fn representation(&self, accepted: AcceptEncoding) -> &Representation {
        let best = accepted.best(self.encoded.iter().filter_map(|it| it.encoding));
        self.encoded.iter().find(|it| it.encoding == best).unwrap_or(&self.identity)
    }
}

impl Representation {
    pub(super) fn new(encoding: Option<Encoding>, version: Version, content: Content) -> Self {
        let len = match &content {
            Content::Memory(bytes) => bytes.len() as u64,
            Content::File(_) => version.len,
        };

        let modified_seconds = version.modified.0.max(0) as u64;
        let (seconds, nanos) =
            if is_fixed_time(modified_seconds) { version.changed } else { version.modified };
        let etag = match encoding {
            Some(encoding) => format!("\"{seconds:x}.{nanos:x}-{len:x}-{}\"", encoding.name()),
            None => format!("\"{seconds:x}.{nanos:x}-{len:x}\""),
        };

        Self {
            encoding,
            len,
            etag,
            modified_seconds,
            last_modified: imf_fixdate(modified_seconds),
            content,
            version,
            checksum: None,
            location: None,
        }
    }

    /// Whether `last_modified` tells the versions of the file apart.
    pub(crate) fn has_real_date(&self) -> bool {
        !is_fixed_time(self.modified_seconds)
    }
}

fn is_fixed_time(modified_seconds: u64) -> bool {
    modified_seconds < MIN_REAL_MODIFIED_SECONDS
}

impl Content {
    /// Whether both refer to the same memory or open file.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Memory(own), Self::Memory(other)) => Arc::ptr_eq(own, other),
            (Self::File(own), Self::File(other)) => Arc::ptr_eq(own, other),
            _ => false,
        }
    }
}
