//! The input files of a load, which a coordinator passes on to its agents.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

/// Reads input files, each at most once. Clones share the contents.
#[derive(Clone, Debug, Default)]
pub(crate) struct Files {
    contents: Arc<Mutex<BTreeMap<PathBuf, Arc<[u8]>>>>,
    /// Whether reads are restricted to the preloaded contents, so that a coordinator cannot make an
    /// agent read its local files.
    is_sealed: bool,
}

impl Files {
    /// Creates a file reader that serves only `contents`, and never touches the file system.
    pub(crate) fn sealed(contents: BTreeMap<PathBuf, Arc<[u8]>>) -> Self {
        Self { contents: Arc::new(Mutex::new(contents)), is_sealed: true }
    }

    /// Returns the content of a file, or of standard input for `-`.
    pub(crate) fn read(&self, path: &Path) -> io::Result<Arc<[u8]>> {
        let mut contents = self.contents.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(content) = contents.get(path) {
            return Ok(content.clone());
        }
        let mut bytes = Vec::new();
        match path.to_str() {
            _ if self.is_sealed => return Err(io::ErrorKind::NotFound.into()),
            Some("-") => io::stdin().read_to_end(&mut bytes)?,
            _ => std::fs::File::open(path)?.read_to_end(&mut bytes)?,
        };
        Ok(contents.entry(path.into()).or_insert(bytes.into()).clone())
    }

    /// Returns all files that have been read.
    pub(crate) fn contents(&self) -> BTreeMap<PathBuf, Arc<[u8]>> {
        self.contents.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sealed_files_do_not_reach_the_file_system() {
        let (local, path) = (Files::default(), Path::new("/proc/self/comm"));
        assert!(Files::sealed(local.contents()).read(path).is_err());
        let content = local.read(path).unwrap();
        assert_eq!(Files::sealed(local.contents()).read(path).unwrap(), content);
    }
}
