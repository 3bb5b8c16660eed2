//! Reads and watches the `certFile` and `keyFile` of Gateway listeners.

use std::collections::{HashMap, HashSet};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use documents::resources::model::CertificateFiles;
use documents::{CertificateSource, ListenerCertificate};
use proxy::path_policy::PathPolicy;
use rustix::fs::OFlags;

use super::secret_files::{FileStamp, stamp};
use crate::node::config::flag_file::WatchedFiles;

const MAX_FILE_BYTES: u64 = 1 << 20;

/// A certificate chain and its key, in PEM.
pub(super) type Contents = (Vec<u8>, Vec<u8>);

/// A certificate and key file pair used by one or more listeners, with its contents at the last
/// poll.
pub(super) struct WatchedPair {
    pub(super) paths: CertificateFiles,
    pub(super) watched: WatchedFiles<Contents>,
    /// The stamps of the certificate and the key at the last poll.
    stamps: Option<[FileStamp; 2]>,
    /// Whether the files were read at two polls with these stamps. One read is not enough, since a
    /// write just after it may leave the timestamps as they are.
    are_stamps_confirmed: bool,
}

impl WatchedPair {
    fn new(paths: CertificateFiles, contents: Result<Contents, String>) -> Self {
        let watched = WatchedFiles::new(contents);
        Self { paths, watched, stamps: None, are_stamps_confirmed: false }
    }

    /// Whether this poll must read the files. It need not if their metadata shows no change.
    pub(super) fn needs_read(&mut self) -> bool {
        let certificate = stamp(&self.paths.certificate).ok();
        let stamps = certificate.zip(stamp(&self.paths.key).ok()).map(<[_; 2]>::from);

        let is_unchanged = stamps.is_some() && stamps == self.stamps;
        let is_known = is_unchanged && self.are_stamps_confirmed;
        self.stamps = stamps;
        self.are_stamps_confirmed = is_unchanged;

        !(is_known && self.watched.is_in_use())
    }

    /// Creates watchers for the already loaded files of `certificates`.
    pub(super) fn of(certificates: &[ListenerCertificate]) -> Vec<Self> {
        let mut all: Vec<Self> = Vec::new();
        let mut seen = HashSet::new();
        for one in certificates {
            if let CertificateSource::Files { paths, error } = &one.source
                && seen.insert(paths)
            {
                let contents = error
                    .clone()
                    .map_or_else(|| Ok((one.certificate.clone(), one.key.clone())), Err);
                all.push(Self::new(paths.clone(), contents));
            }
        }
        all
    }
}

/// Fills in the certificate and key of each listener that names files, or the error.
pub(crate) fn read_files(certificates: &mut [ListenerCertificate], policy: &PathPolicy) {
    for one in certificates {
        if let CertificateSource::Files { paths, error } = &mut one.source {
            match read(paths, policy) {
                Ok(contents) => (one.certificate, one.key) = contents,
                Err(reason) => *error = Some(reason),
            }
        }
    }
}

/// Replaces invalid certificate files in `new` with their valid contents from `in_use`, since a
/// renewal may be half written at this moment. Their `watchers` report the error if it persists,
/// and reload the files once they are valid.
pub(super) fn keep_valid(
    new: &mut [ListenerCertificate],
    in_use: &[ListenerCertificate],
    watchers: &mut [WatchedPair],
) {
    let mut by_paths = HashMap::new();
    for old in in_use {
        if let CertificateSource::Files { paths, .. } = &old.source {
            by_paths.entry(paths).or_insert(old);
        }
    }

    let mut rejected = HashSet::new();
    for one in new {
        let CertificateSource::Files { paths, .. } = &one.source else { continue };
        let Some((&paths, &old)) = by_paths.get_key_value(paths) else { continue };

        if super::identity(one).is_err() && super::identity(old).is_ok() {
            set_contents(one, (old.certificate.clone(), old.key.clone()));
            rejected.insert(paths);
        }
    }

    for pair in watchers.iter_mut().filter(|pair| rejected.contains(&pair.paths)) {
        pair.watched.try_again();
    }
}

/// Gives each listener the new certificate and key of its files, if `renewed` has them.
pub(super) fn replace(
    certificates: &mut [ListenerCertificate],
    renewed: &HashMap<CertificateFiles, Contents>,
) {
    for one in certificates {
        if let CertificateSource::Files { paths, .. } = &one.source
            && let Some(contents) = renewed.get(paths)
        {
            set_contents(one, contents.clone());
        }
    }
}

fn set_contents(listener: &mut ListenerCertificate, contents: Contents) {
    (listener.certificate, listener.key) = contents;
    if let CertificateSource::Files { error, .. } = &mut listener.source {
        *error = None;
    }
}

pub(super) fn read(paths: &CertificateFiles, policy: &PathPolicy) -> Result<Contents, String> {
    let read = |field: &str, path: &Path| {
        let checked = policy.check_listener_file(path).map_err(io::Error::other);
        checked
            .and_then(|()| read_file(path))
            .map_err(|error| format!("{field} {}: {error}", path.display()))
    };
    Ok((read("certFile", &paths.certificate)?, read("keyFile", &paths.key)?))
}

/// Whether a `keyFile` contains a private key, or may contain one later.
pub(crate) fn may_hold_key(path: &Path) -> bool {
    match read_file(path) {
        Ok(bytes) => bytes.is_empty() || String::from_utf8_lossy(&bytes).contains("PRIVATE KEY"),
        Err(_) => !path.exists(),
    }
}

/// Reads a regular file. A pipe or a device would block the control thread.
fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    let flags = OFlags::NONBLOCK.bits() as i32;
    let file = std::fs::OpenOptions::new().read(true).custom_flags(flags).open(path)?;
    let about = file.metadata()?;
    if !about.is_file() || about.len() > MAX_FILE_BYTES {
        return Err(io::Error::other("expected a file of at most 1 MiB"));
    }
    let mut bytes = Vec::new();
    file.take(MAX_FILE_BYTES).read_to_end(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn unchanged_files_are_not_read_again() {
        let dir = std::env::temp_dir().join(format!("corelane-watched-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        let paths = CertificateFiles { certificate: dir.join("crt"), key: dir.join("key") };
        fs::write(&paths.certificate, "old").unwrap();
        fs::write(&paths.key, "old").unwrap();

        let mut pair = WatchedPair::new(paths.clone(), Ok(Contents::default()));
        let polls = |pair: &mut WatchedPair| [(); 3].map(|()| pair.needs_read());
        assert_eq!(polls(&mut pair), [true, true, false]);

        fs::write(&paths.key, "renewed").unwrap();
        assert_eq!(polls(&mut pair), [true, true, false]);

        pair.watched.try_again();
        assert_eq!(polls(&mut pair), [true; 3]);

        fs::remove_dir_all(dir).unwrap();
    }
}
