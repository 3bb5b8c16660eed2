//! Sets aside the documents of an `apply` that equal the stored ones, on a node that has no room to
//! parse all of them together. They are parsed one by one, and their warnings are not repeated.

use std::collections::BTreeSet;

use super::memory;
use crate::resources::{Document, DocumentSet, Documents, Key, SourceText, document_texts};

/// The files of an `apply`, divided by their effect.
#[derive(Debug, Default)]
pub(super) struct Submitted {
    /// The files that may change something, with empty lines in place of the unchanged documents.
    pub(super) sources: Vec<SourceText>,
    pub(super) unchanged: BTreeSet<Key>,
}

impl Submitted {
    pub(super) fn divide(stored: &DocumentSet, sources: &[SourceText]) -> Self {
        let mut submitted = Self::default();

        for source in sources {
            let mut text = String::new();
            for part in document_texts(&source.text) {
                if submitted.set_aside(stored, &source.name, part) {
                    text.extend(part.matches('\n'));
                } else {
                    text.push_str(part);
                }
            }

            if !text.trim().is_empty() {
                submitted.sources.push(SourceText { name: source.name.clone(), text });
            }
        }
        submitted
    }

    /// Adds the documents of `text` to the unchanged ones, if all of them are.
    fn set_aside(&mut self, stored: &DocumentSet, file: &str, text: &str) -> bool {
        if !memory::may_inspect(text) {
            return false;
        }

        let mut read = Documents::default();
        let documents = read.read_to_store(file, text);

        let is_unchanged = |document: &Document| {
            let Some(there) = stored.get(&document.key) else { return false };
            let is_current = |seen: &String| *seen == there.changed.to_string();

            there.text == document.text
                && document.seen.as_ref().is_none_or(is_current)
                && !self.unchanged.contains(&document.key)
        };
        if !read.errors.is_empty() || !documents.iter().all(is_unchanged) {
            return false;
        }

        self.unchanged.extend(documents.into_iter().map(|document| document.key));
        true
    }
}
