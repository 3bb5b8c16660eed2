//! Stored documents, and compact sets of them that share memory between revisions.

pub(crate) mod document;
pub(crate) mod document_set;
pub(crate) mod job_documents;
pub(crate) mod serialized;
