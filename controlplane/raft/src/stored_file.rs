//! A file that is replaced whole: a line with its version, checksum and length, then its content.
//!
//! ```text
//! corelane configuration 1 8c5d3a10 1234\n{"revision":7,...}
//! ```
//! A crash leaves the old file or the new one. Damage is found, never read over.

use std::fmt;
use std::fs::{File, OpenOptions};
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;

/// What the first line begins with, before the version.
const MAGIC: &str = "corelane";
/// The only version so far.
const VERSION: &str = "1";
/// Bytes that are written at once.
const BUFFER: usize = 64 << 10;

/// Why a file cannot be read.
#[derive(Debug)]
pub enum FileError {
    /// The system refuses.
    Io(PathBuf, io::Error),
    /// It is not what was written.
    Damaged(PathBuf, &'static str),
    /// This version cannot read it.
    Newer(PathBuf),
}

impl fmt::Display for FileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Io(path, error) => write!(f, "{}: {error}", path.display()),
            Self::Damaged(path, why) => write!(f, "{}: damaged: {why}", path.display()),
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

/// A file beside the one that it is to replace, on the disk already.
#[derive(Debug)]
pub struct PreparedFile {
    new: PathBuf,
    path: PathBuf,
}

/// Writes a value as JSON beside `path`. What `kind` names is checked when it is read.
///
/// # Errors
/// When the system refuses.
pub fn prepare(path: &Path, kind: &str, value: &impl Serialize) -> io::Result<PreparedFile> {
    prepare_with(path, kind, |body| serde_json::to_writer(body, value).map_err(Into::into))
}

/// The same for what `write` writes. It may be hundreds of megabytes, and is not in memory as a whole.
///
/// # Errors
/// When the system refuses.
pub fn prepare_with(
    path: &Path,
    kind: &str,
    write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<PreparedFile> {
    // Sum and length are known at the end, and take the same place whatever they are.
    let head = |sum: u32, length: u64| format!("{MAGIC} {kind} {VERSION} {sum:08x} {length:012}\n");
    let new = path.with_extension("new");
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(0o600);
    let file = options.open(&new)?;
    (&file).write_all(head(0, 0).as_bytes())?;
    // JSON comes in pieces of some bytes, and a checksum of each would take longer than the JSON.
    let mut body = BufWriter::with_capacity(BUFFER, Body { to: &file, sum: 0, length: 0 });
    // A partial file would hold the last free space of a full disk.
    write(&mut body)
        .and_then(|()| body.flush())
        .inspect_err(|_| drop(std::fs::remove_file(&new)))?;
    let Body { sum, length, .. } = *body.get_ref();
    file.write_all_at(head(sum, length).as_bytes(), 0)?;
    file.sync_all()?;
    Ok(PreparedFile { new, path: path.to_owned() })
}

/// What comes after the first line.
struct Body<'a> {
    to: &'a File,
    sum: u32,
    length: u64,
}

impl Write for Body<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.to.write(bytes)?;
        self.sum = crc32c::crc32c_append(self.sum, &bytes[..written]);
        self.length += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }
}

impl PreparedFile {
    /// Puts it in the other's place.
    ///
    /// # Errors
    /// When the system refuses.
    pub fn commit(self) -> io::Result<()> {
        std::fs::rename(&self.new, &self.path)?;
        // That of a name alone is empty.
        let folder = self.path.parent().filter(|folder| !folder.as_os_str().is_empty());
        let folder = folder.unwrap_or(Path::new("."));
        File::open(folder)?.sync_all()
    }
}

/// Reads a value; none if there is no such file.
///
/// # Errors
/// When it is damaged, or the system refuses.
pub fn read<T: DeserializeOwned>(path: &Path, kind: &str) -> Result<Option<T>, FileError> {
    let Some((bytes, body)) = read_checked(path, kind)? else { return Ok(None) };
    let damaged = || FileError::Damaged(path.to_owned(), "its content does not decode");
    serde_json::from_slice(&bytes[body..]).map(Some).map_err(|_| damaged())
}

/// Reads bytes; none if there is no such file.
///
/// # Errors
/// When it is damaged, or the system refuses.
pub fn read_bytes(path: &Path, kind: &str) -> Result<Option<Vec<u8>>, FileError> {
    let read = read_checked(path, kind)?;
    Ok(read.map(|(mut bytes, body)| {
        bytes.drain(..body);
        bytes
    }))
}

/// What comes after the first line of a file, which is not checked.
///
/// # Errors
/// When the system refuses.
pub fn body(path: &Path) -> io::Result<impl Read> {
    let mut file = BufReader::new(File::open(path)?);
    file.skip_until(b'\n')?;
    Ok(file)
}

/// The bytes of a file, and where its content begins.
fn read_checked(path: &Path, kind: &str) -> Result<Option<(Vec<u8>, usize)>, FileError> {
    let bytes = match std::fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(FileError::Io(path.to_owned(), error)),
    };
    let damaged = |why| FileError::Damaged(path.to_owned(), why);
    let end = bytes.iter().position(|byte| *byte == b'\n').ok_or(damaged("no first line"))?;
    let (head, body) = (&bytes[..end], &bytes[end + 1..]);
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
    if length.parse() != Ok(body.len()) {
        return Err(damaged("its length has changed"));
    }
    if u32::from_str_radix(sum, 16) != Ok(crc32c::crc32c(body)) {
        return Err(damaged("its checksum is another"));
    }
    Ok(Some((bytes, end + 1)))
}
