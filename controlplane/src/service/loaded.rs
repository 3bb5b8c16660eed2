//! The documents that a node serves, from files or from `apply`.

use std::sync::Arc;

use crate::configuration::ConfigState;
use crate::resources::listed::ListedDocument;

/// The documents in force.
#[derive(Clone, Debug, Default)]
pub struct LoadedDocuments {
    /// The number of the configuration that they are.
    pub generation: u64,
    /// Where they are.
    pub source: DocumentSource,
}

/// Documents that somebody may want to see.
#[derive(Clone, Debug)]
pub enum DocumentSource {
    /// Those of files, in their order.
    Files(Arc<[ListedDocument]>),
    /// Those that were applied. They are written down when somebody asks.
    Applied(Arc<ConfigState>),
}

impl Default for DocumentSource {
    fn default() -> Self {
        Self::Files(Arc::default())
    }
}

impl LoadedDocuments {
    /// All of them in the order in which they are compiled.
    pub(crate) fn iter(&self) -> Box<dyn ExactSizeIterator<Item = ListedDocument> + '_> {
        let state = match &self.source {
            DocumentSource::Files(documents) => return Box::new(documents.iter().cloned()),
            DocumentSource::Applied(state) => state.documents(),
        };
        let mut order: Vec<_> = state.iter().map(|(key, it)| (it.created, key)).collect();
        order.sort_unstable();
        Box::new(order.into_iter().map(|(_, key)| {
            let text = state.get(&key).map(|stored| stored.text);
            ListedDocument::stored(&key, &text.unwrap_or_default())
        }))
    }
}
