//! Backs up an RDB file (`dbfilename`) that this server has not written, before a save replaces it.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::node::startup::data_dir;

/// The path of a file with metadata about the RDB file `dump`: `corelane-data/NAME.extension`, in
/// the directory of `dump`.
fn companion(dump: &Path, extension: &str) -> PathBuf {
    let name = dump.file_name().unwrap_or_default();
    dump.with_file_name(data_dir::DEFAULT).join(name).with_added_extension(extension)
}

/// Identifies the content of an RDB file by its length and its checksum.
fn fingerprint(dump: &Path) -> io::Result<String> {
    let (file, mut checksum) = (File::open(dump)?, [0; 8]);
    let len = file.metadata()?.len();
    file.read_exact_at(&mut checksum[..len.min(8) as usize], len.saturating_sub(8))?;
    Ok(format!("{len}-{:016x}", u64::from_le_bytes(checksum)))
}

/// Records that this server has loaded or written the RDB file `dump`, so that no backup is made
/// before it is overwritten. Errors are ignored, since they only cause a needless backup.
pub(super) fn mark_known(dump: &Path) {
    let _ = fingerprint(dump).and_then(|print| fs::write(companion(dump, "known"), print));
}

/// Keeps a backup of the RDB file `dump` under a second name, unless it is missing or this server
/// has loaded or written it. Returns the backup's path.
pub(super) fn keep(dump: &Path) -> io::Result<Option<PathBuf>> {
    let print = match fingerprint(dump) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        print => print?,
    };
    if fs::read_to_string(companion(dump, "known")).is_ok_and(|known| known == print) {
        return Ok(None);
    }
    let first = companion(dump, "original");
    let copy = if first.exists() { companion(dump, &print) } else { first };
    fs::create_dir_all(dump.with_file_name(data_dir::DEFAULT))?;
    if !copy.exists() && fs::hard_link(dump, &copy).is_err() {
        let new = companion(dump, "new");
        fs::copy(dump, &new).and_then(|_| fs::rename(&new, &copy))?;
    }
    mark_known(dump);
    Ok(Some(copy))
}

/// Whether the file exists, and this server has neither loaded nor written it.
pub(super) fn is_foreign(dump: &Path) -> bool {
    fingerprint(dump)
        .is_ok_and(|print| fs::read_to_string(companion(dump, "known")).ok() != Some(print))
}
