//! Avoids parsing a configuration twice at startup. A node has it both in its own file and in the
//! cluster snapshot, and parsing a million jobs takes seconds.

use std::io::Read;
use std::path::PathBuf;
use std::sync::Arc;

use atomic_file::stored_file;

use super::state::ConfigState;

/// A configuration and the file that it was read from.
#[derive(Debug)]
pub struct LoadedConfiguration {
    /// The parsed configuration.
    pub state: Arc<ConfigState>,
    /// The node's configuration file.
    pub file: PathBuf,
}

/// The JSON key that follows the documents and history in a serialized configuration. These bytes
/// occur nowhere else, since quotes inside strings are escaped.
const AUDIT: &[u8] = br#","audit":"#;
/// The start of the JSON of a configuration that has no documents and no history.
const EMPTY: &[u8] = br#"{"revision":0,"documents":[],"history":[]"#;
/// Chunk size for comparing a Raft snapshot's configuration with the node's own configuration file.
const PART: usize = 256 << 10;

impl LoadedConfiguration {
    /// Returns the snapshot `json` without its documents and history, so that they need not be
    /// parsed again. Returns `None` unless they equal the already loaded ones byte for byte.
    /// `begin` is the prefix that precedes the configuration in `json`.
    pub fn without_content(&self, begin: &[u8], json: &[u8]) -> Option<Vec<u8>> {
        let json = json.strip_prefix(begin)?;
        let length = json.windows(AUDIT.len()).rposition(|part| part == AUDIT)?;
        // The file may have been replaced by a later revision.
        let revision = format!(r#"{{"revision":{},"#, self.state.revision());
        let is_same = json.starts_with(revision.as_bytes())
            && self.begins_with(&json[..length + AUDIT.len()])?;
        is_same.then(|| [begin, EMPTY, &json[length..]].concat())
    }

    /// Whether the content of the node's configuration file starts with `json`, compared in chunks.
    /// `None` if the file cannot be read that far.
    fn begins_with(&self, json: &[u8]) -> Option<bool> {
        let (mut body, mut read) = (stored_file::body(&self.file).ok()?, vec![0; PART]);
        for part in json.chunks(PART) {
            let read = &mut read[..part.len()];
            body.read_exact(read).ok()?;
            if read != part {
                return Some(false);
            }
        }
        Some(true)
    }
}
