//! A configuration that is read a second time. A node has it in its own file and in the snapshot of its cluster,
//! and to read a million jobs takes seconds.

use std::io::Read;
use std::path::PathBuf;
use std::sync::Arc;

use raft::stored_file;

use super::state::ConfigState;

/// A configuration and the file that it was read from.
#[derive(Debug)]
pub(crate) struct LoadedConfiguration {
    pub(crate) state: Arc<ConfigState>,
    pub(crate) file: PathBuf,
}

/// What comes after documents and history. It is nowhere else, since quotes within texts have a backslash.
const AUDIT: &[u8] = br#","audit":"#;
/// The same JSON without both.
const EMPTY: &[u8] = br#"{"revision":0,"documents":[],"history":[]"#;
/// Bytes that are compared at a time.
const PART: usize = 256 << 10;

impl LoadedConfiguration {
    /// The JSON of a value that has a configuration behind `begin`, without documents and history; none if
    /// those are not byte for byte the ones that were read before.
    pub(crate) fn without_content(&self, begin: &[u8], json: &[u8]) -> Option<Vec<u8>> {
        let json = json.strip_prefix(begin)?;
        let length = json.windows(AUDIT.len()).rposition(|part| part == AUDIT)?;
        // The node may have got another one meanwhile.
        let revision = format!(r#"{{"revision":{},"#, self.state.revision());
        let is_same = json.starts_with(revision.as_bytes())
            && self.begins_with(&json[..length + AUDIT.len()])?;
        is_same.then(|| [begin, EMPTY, &json[length..]].concat())
    }

    /// Whether the file does. It is not in memory as a whole.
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
