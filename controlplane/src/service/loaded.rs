//! The documents that a node serves, from files or from `apply`.

use std::sync::Arc;

use documents::ListedDocument;
use documents::configuration::ConfigState;

use super::views::BYTES_PER_KEY;
use crate::mesh::ViewDocument;

/// The documents of the active configuration.
#[derive(Clone, Debug, Default)]
pub struct LoadedDocuments {
    /// The version number of the active configuration, which increases each time a new one is
    /// published to the shards.
    pub generation: u64,
    /// The origin and content of the documents.
    pub source: DocumentSource,
}

/// The origin of the active documents, kept so that the admin API can list them.
#[derive(Clone, Debug)]
pub enum DocumentSource {
    /// Documents from configuration files, in file order.
    Files(Arc<[ListedDocument]>),
    /// Documents from `apply`. They are rendered on demand.
    Applied(Arc<ConfigState>),
    /// Routes and policies from the Kubernetes API server.
    Kubernetes(Arc<[Arc<ViewDocument>]>),
}

impl Default for DocumentSource {
    fn default() -> Self {
        Self::Files(Arc::default())
    }
}

impl LoadedDocuments {
    /// Estimates the memory that [`Self::iter`] takes to order the documents. Only jobs need new keys.
    pub(crate) fn index_bytes(&self) -> usize {
        let DocumentSource::Applied(state) = &self.source else { return 0 };
        let documents = state.documents();

        documents.len() * size_of::<(u64, usize)>() + documents.jobs().len() * BYTES_PER_KEY
    }

    /// All documents, in the order of compilation.
    pub(crate) fn iter(&self) -> Box<dyn ExactSizeIterator<Item = ListedDocument> + '_> {
        let state = match &self.source {
            DocumentSource::Files(documents) => return Box::new(documents.iter().cloned()),
            DocumentSource::Kubernetes(documents) => {
                return Box::new(
                    documents.iter().map(|it| ListedDocument::stored(&it.key, &it.text)),
                );
            }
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
