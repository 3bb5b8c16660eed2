//! Reloads Secrets when their configuration files change. All other documents need SIGHUP.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use documents::resources::model::Secret;
use documents::{CertificateSource, ListenerCertificate};
use driver::tls::Identity;

use crate::node::config::flag_file::WatchedFiles;

/// Maximum errors logged per file.
const MAX_DISPLAYED: usize = 3;

/// Identity, size and timestamps of a watched file. The file may be large, so it is reread only
/// when these change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FileStamp {
    place: (u64, u64),
    len: u64,
    written: (i64, i64),
    changed: (i64, i64),
}

/// A watched configuration file that contains Secrets.
pub(super) struct SecretFile {
    pub(super) path: PathBuf,
    pub(super) watched: WatchedFiles<FileStamp>,
}

impl SecretFile {
    /// Watchers for the source files of `certificates`, except pipes. The first poll rereads each
    /// file, since it may have changed after loading.
    pub(super) fn of(certificates: &[ListenerCertificate]) -> Vec<Self> {
        let secrets =
            certificates.iter().filter(|it| matches!(it.source, CertificateSource::Secret(_)));
        let mut paths: Vec<_> = secrets.map(|it| it.location.file.clone()).collect();
        paths.sort_unstable();
        paths.dedup();
        paths.retain(|path| std::fs::metadata(&**path).map_or(true, |about| about.is_file()));
        let watched = |path: &str| Self {
            path: path.into(),
            watched: WatchedFiles::new(Err("not looked at yet".into())),
        };
        paths.iter().map(|path| watched(path)).collect()
    }
}

/// Reads a file's [`FileStamp`] from its metadata.
pub(super) fn stamp(path: &Path) -> Result<FileStamp, String> {
    let about = std::fs::metadata(path).map_err(|error| format!("{}: {error}", path.display()))?;
    Ok(FileStamp {
        place: (about.dev(), about.ino()),
        len: about.len(),
        written: (about.mtime(), about.mtime_nsec()),
        changed: (about.ctime(), about.ctime_nsec()),
    })
}

/// The result of reloading a file's Secrets.
pub(super) struct Renewed {
    /// All certificates in use, updated from the file.
    pub(super) documents: Vec<ListenerCertificate>,
    /// The names of Secrets that have changed.
    pub(super) changed: Vec<String>,
    /// Errors of invalid Secrets, whose previous certificates stay in use.
    pub(super) faults: Vec<String>,
}

/// Reads the Secrets of a file again.
///
/// # Errors
/// If the file cannot be read or parsed.
pub(super) fn renewed(path: &Path, in_use: &[ListenerCertificate]) -> Result<Renewed, String> {
    let secrets = documents::read_secrets(path).map_err(|faults| {
        let texts: Vec<_> = faults.iter().take(MAX_DISPLAYED).map(ToString::to_string).collect();
        texts.join("; ")
    })?;
    let mut documents = in_use.to_vec();
    let (mut changed, mut faults) = (Vec::new(), Vec::new());
    for one in documents.iter_mut().filter(|one| Path::new(&*one.location.file) == path) {
        let list = match renew(one, path, &secrets) {
            Ok(false) => continue,
            Ok(true) => (&mut changed, one.source.to_string()),
            Err(reason) => (&mut faults, reason),
        };
        if !list.0.contains(&list.1) {
            list.0.push(list.1); // once, however many listeners have it
        }
    }
    Ok(Renewed { documents, changed, faults })
}

/// Updates the listener certificate `one` from its Secret. Returns whether the certificate or key
/// changed.
fn renew(
    one: &mut ListenerCertificate,
    path: &Path,
    secrets: &[Arc<Secret>],
) -> Result<bool, String> {
    let CertificateSource::Secret(id) = &one.source else { return Ok(false) };
    let secret = secrets.iter().find(|secret| secret.id == *id);
    let secret = secret.ok_or_else(|| format!("{}: there is no Secret {id}", path.display()))?;
    let pair = secret.pair.as_ref().ok_or_else(|| {
        format!("{}: Secret {id} is not of type kubernetes.io/tls", secret.location)
    })?;
    if (&one.certificate, &one.key) == (&pair.0, &pair.1) {
        return Ok(false);
    }
    Identity::from_pem(&pair.0, &pair.1)
        .map_err(|error| super::fault(&secret.location, &error).to_string())?;
    (one.certificate, one.key) = pair.clone();
    one.location = secret.location.clone();
    Ok(true)
}
