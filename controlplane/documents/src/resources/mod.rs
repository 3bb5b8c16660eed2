//! The documents that operators write: Gateway, HTTPRoute, Service and so on.
//!
//! One schema (`schema`, `kinds`) drives validation, error messages, `corelane explain`, the JSON
//! Schema and docs/reference/kinds. `load` reads the files, and `compile` resolves
//! references between documents.
//!
//! ```text
//!   text --yaml--> tree with positions --check(schema)--> model --compile--> routing::config
//! ```
//! All errors are collected, each with file, line, column, field and expected value. An invalid
//! document is not compiled, but its references are checked as far as possible, and references to
//! it cause no further errors.

mod advice;
pub mod backend_url;
mod canonical;
mod check;
mod diagnostic;
mod documents;
mod explain;
pub mod formats;
mod job_references;
mod json;
mod json_schema;
mod kinds;
pub mod levels;
pub mod listed;
mod lists;
mod lookalikes;
pub mod model;
mod namespaced;
#[cfg(test)]
mod reference;
pub mod schema;
mod secrets;
pub(crate) mod set;
mod source_map;
mod stored;
mod stored_documents;
mod stored_jobs;
mod syntax;
pub(crate) mod tree;
pub mod verification;
mod yaml;

pub use diagnostic::{Diagnostic, PROXY_FLAG, SourceLocation, Spanned};
pub(crate) use documents::DocumentIndex;
pub use documents::Documents;
pub use explain::{explain, kinds};
pub(crate) use formats::duration;
pub use formats::{bytes, is_server_name, processors};
pub(crate) use job_references::missing_references;
pub use json_schema::{json_schema, json_schema_of};
pub use kinds::{KINDS, find_kind, unknown_kind};
pub use levels::has_identity_fields;
pub use listed::{PlainDocuments, plain_documents, text_documents};
pub use namespaced::{is_namespace, set_default_namespace};
pub use set::document::{Document, Key, SourceText, Stored};
pub use set::document_set::DocumentSet;
pub(crate) use set::job_documents::job_key;
pub use set::job_documents::{JOB, JobDifference, JobDocuments, job_name, split_name};
pub use source_map::{SourceMap, document_keys};
pub use stored::ReadOnce;
pub(crate) use stored::{FileParts, document_texts};
pub(crate) use stored_documents::StoredDocuments;
pub(crate) use stored_jobs::read_spec;
pub use yaml::MAX_FILE;
