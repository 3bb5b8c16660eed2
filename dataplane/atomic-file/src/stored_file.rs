//! A file that is replaced whole: a line with its version, checksum and length, then its content.
//!
//! ```text
//! corelane configuration 1 8c5d3a10 1234\n{"revision":7,...}
//! ```
//! A crash leaves the old file or the new one. Damage is detected by the checksum.

use std::fmt;
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{AtomicFile, PRIVATE, writeback};

/// The first word of the header line.
const MAGIC: &str = "corelane";
/// The file format version. There has been only one so far.
const VERSION: &str = "1";
/// Size of the buffer for writing or verifying a file.
const BUFFER: usize = 64 << 10;
/// A large file is synced after this many bytes. One sync of hundreds of megabytes would stall the
/// syncs of a Raft log on the same disk.
const SYNC_BYTES: u64 = 4 << 20;

/// Why a file cannot be read.
#[derive(Debug)]
pub enum FileError {
    /// An I/O error.
    Io(PathBuf, io::Error),
    /// The file's header, length or checksum is wrong.
    Damaged(PathBuf, &'static str),
    /// A newer release has written the file.
    Newer(PathBuf),
}

impl fmt::Display for FileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Io(path, error) => write!(f, "{}: {error}", path.display()),
            Self::Damaged(path, reason) => write!(f, "{}: damaged: {reason}", path.display()),
            Self::Newer(path) => {
                let path = path.display();
                write!(
                    f,
                    "{path}: a newer version of corelane has written it; install that version"
                )
            }
        }
    }
}

impl std::error::Error for FileError {}

/// A synced temporary file that [`PreparedFile::commit`] renames into place.
#[derive(Debug)]
pub struct PreparedFile(AtomicFile);

/// Writes `value` as JSON to a temporary file beside `path`. `kind` is checked on reading.
///
/// # Errors
/// If the file cannot be written.
pub fn prepare(path: &Path, kind: &str, value: &impl Serialize) -> io::Result<PreparedFile> {
    prepare_with(path, kind, |body| serde_json::to_writer(body, value).map_err(Into::into))
}

/// Streams content from `write` to a temporary file beside `path`, since it may be hundreds of
/// megabytes.
///
/// # Errors
/// If the file cannot be written.
pub fn prepare_with(
    path: &Path,
    kind: &str,
    write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<PreparedFile> {
    // Checksum and length have a fixed width, so the header can be filled in at the end.
    let head = |sum: u32, length: u64| header_line(kind, sum, length);
    let new = AtomicFile::create_at(path.with_extension("new"), path, PRIVATE)?;
    let mut file = new.file();
    file.write_all(head(0, 0).as_bytes())?;
    // Buffer first: checksumming each tiny JSON write would cost more than serializing.
    let mut body = BufWriter::with_capacity(BUFFER, Body { to: file, sum: 0, length: 0 });
    write(&mut body)?;
    body.flush()?;
    let Body { sum, length, .. } = *body.get_ref();
    drop(body);
    file.write_all_at(head(sum, length).as_bytes(), 0)?;
    file.sync_all()?;
    Ok(PreparedFile(new))
}

fn header_line(kind: &str, sum: u32, length: u64) -> String {
    format!("{MAGIC} {kind} {VERSION} {sum:08x} {length:012}\n")
}

/// The content among the `bytes` of a damaged file, whose header line may be unrecognizable.
#[must_use]
pub fn unverified_content<'a>(bytes: &'a [u8], kind: &str) -> &'a [u8] {
    bytes.get(header_line(kind, 0, 0).len()..).unwrap_or_default()
}

/// Writes the file's content and computes its checksum and length.
struct Body<'a> {
    to: &'a File,
    sum: u32,
    length: u64,
}

impl Write for Body<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let room = SYNC_BYTES - self.length % SYNC_BYTES;
        if room == SYNC_BYTES && self.length > 0 {
            self.to.sync_data()?;
        }
        let written = self.to.write(&bytes[..bytes.len().min(room as usize)])?;
        self.sum = crc32c::crc32c_append(self.sum, &bytes[..written]);
        self.length += written as u64;

        writeback::throttle(self.to, written);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }
}

impl PreparedFile {
    /// Renames the file into place and syncs its directory.
    ///
    /// # Errors
    /// If the rename or the sync fails.
    pub fn commit(self) -> io::Result<()> {
        self.0.commit().map(drop)
    }
}

/// Reads a JSON value. `None` if the file does not exist.
///
/// # Errors
/// If the file is damaged or unreadable.
pub fn read<T: DeserializeOwned>(path: &Path, kind: &str) -> Result<Option<T>, FileError> {
    let Some((bytes, body)) = read_checked(path, kind)? else { return Ok(None) };
    let damaged = || FileError::Damaged(path.to_owned(), "its content does not decode");
    serde_json::from_slice(&bytes[body..]).map(Some).map_err(|_| damaged())
}

/// Reads a file's content. `None` if the file does not exist.
///
/// # Errors
/// If the file is damaged or unreadable.
pub fn read_bytes(path: &Path, kind: &str) -> Result<Option<Vec<u8>>, FileError> {
    let read = read_checked(path, kind)?;
    Ok(read.map(|(mut bytes, body)| {
        bytes.drain(..body);
        bytes
    }))
}

/// A reader of the content after the header line, without verifying the checksum.
///
/// # Errors
/// If the file cannot be opened.
pub fn body(path: &Path) -> io::Result<impl Read> {
    let mut file = BufReader::new(File::open(path)?);
    file.skip_until(b'\n')?;
    Ok(file)
}

/// Verifies a file without holding it in memory, and returns it positioned at its content. `None` if
/// the file does not exist.
///
/// # Errors
/// If the file is damaged or unreadable.
pub fn open(path: &Path, kind: &str) -> Result<Option<File>, FileError> {
    let io = |error| FileError::Io(path.to_owned(), error);
    let mut reader = match File::open(path) {
        Ok(file) => BufReader::with_capacity(BUFFER, file),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(io(error)),
    };

    let mut line = Vec::new();
    reader.by_ref().take(BUFFER as u64).read_until(b'\n', &mut line).map_err(io)?;

    let mut sum = 0;
    let mut length = 0;
    while let piece @ [_, ..] = reader.fill_buf().map_err(io)? {
        let bytes = piece.len();
        sum = crc32c::crc32c_append(sum, piece);
        length += bytes;
        reader.consume(bytes);
    }
    check_header(path, kind, &line, sum, length)?;

    let mut file = reader.into_inner();
    file.seek(SeekFrom::Start(line.len() as u64)).map_err(io)?;
    Ok(Some(file))
}

/// Reads and verifies a file. Returns its bytes and the offset at which its content begins.
fn read_checked(path: &Path, kind: &str) -> Result<Option<(Vec<u8>, usize)>, FileError> {
    let bytes = match std::fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(FileError::Io(path.to_owned(), error)),
    };

    let start = bytes.iter().position(|byte| *byte == b'\n').map_or(0, |end| end + 1);
    let (line, body) = bytes.split_at(start);
    check_header(path, kind, line, crc32c::crc32c(body), body.len())?;
    Ok(Some((bytes, start)))
}

/// Checks that a file's first `line` announces content of this kind, checksum and length.
fn check_header(
    path: &Path,
    kind: &str,
    line: &[u8],
    content_sum: u32,
    content_length: usize,
) -> Result<(), FileError> {
    let damaged = |reason| FileError::Damaged(path.to_owned(), reason);
    let head = line.strip_suffix(b"\n").ok_or(damaged("no first line"))?;
    let head = std::str::from_utf8(head).map_err(|_| damaged("its first line is no text"))?;
    let words: Vec<&str> = head.split(' ').collect();
    let [MAGIC, its_kind, version, sum, length] = words[..] else {
        return Err(damaged("its first line is not ours"));
    };
    if its_kind != kind {
        return Err(damaged("it holds something else"));
    }
    if version != VERSION {
        return Err(FileError::Newer(path.to_owned()));
    }
    if length.parse() != Ok(content_length) {
        return Err(damaged("its length has changed"));
    }
    if u32::from_str_radix(sum, 16) != Ok(content_sum) {
        return Err(damaged("its checksum is another"));
    }
    Ok(())
}
