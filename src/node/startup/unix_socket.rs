//! The Unix socket for Redis clients (`--resp-socket`).

use std::os::unix::fs::FileTypeExt;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::{fs, io};

/// Listens on a Unix socket at `path`, replacing a stale socket left by an exited process, or an empty
/// file, as `mktemp` creates one.
///
/// # Errors
/// If another process listens there, or the path is another kind of file.
pub(crate) fn listen(path: &Path, mode: Option<u32>) -> io::Result<UnixListener> {
    match fs::symlink_metadata(path) {
        Ok(metadata) if metadata.file_type().is_socket() => match UnixStream::connect(path) {
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                fs::remove_file(path)?
            }
            Err(error) => return Err(error),
            Ok(_) => return Err(io::Error::other("another process listens there")),
        },
        Ok(metadata) if metadata.is_file() && metadata.len() == 0 => fs::remove_file(path)?,
        Ok(_) => return Err(io::Error::other("the file exists and is not a socket")),
        Err(_) => {}
    }

    let listener = UnixListener::bind(path)?;
    mode.map_or(Ok(()), |mode| fs::set_permissions(path, fs::Permissions::from_mode(mode)))?;
    Ok(listener)
}
