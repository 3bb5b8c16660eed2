//! Incremental compiler of successive configurations.
//!
//! The result equals that of a full compilation: parsed documents and resolved routes are cached,
//! but the tables are always rebuilt.

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::compile::{Conflict, ResolvedRoutes};
use crate::configuration::load::{Loaded, Rejected, Sources, finish, read_sources};
use crate::configuration::{ConfigState, memory};
use crate::job_index::Jobs;
use crate::resources::{
    Diagnostic, DocumentSet, Documents, FileParts, JobDocuments, SourceLocation, StoredDocuments,
    document_texts,
};

/// Compiles configurations, reusing the unchanged parts of the previous one.
#[derive(Debug, Default)]
pub struct Compiler(Mutex<Kept>);

/// Cache from the previous compilation.
#[derive(Debug, Default)]
struct Kept {
    files: FileParts,
    /// The hashes of the documents in the last valid files, each with its file's name. `None` before
    /// the first load, which is never refused for lack of memory.
    loaded_hashes: Option<HashSet<u64>>,
    hasher: RandomState,
    /// Parsed documents of the stored configuration.
    stored: Option<StoredDocuments>,
    routes: ResolvedRoutes,
    /// Jobs that are already validated and need not be parsed again.
    jobs: JobDocuments,
    checked: Option<Checked>,
}

/// A configuration that was compiled for validation, cached because it will probably be served
/// next.
#[derive(Debug)]
struct Checked {
    documents: DocumentSet,
    loaded: Loaded,
}

impl Compiler {
    /// Locks the cache, and resets it if a compilation panicked.
    fn kept(&self) -> MutexGuard<'_, Kept> {
        self.0.lock().unwrap_or_else(|poisoned: PoisonError<_>| {
            let mut kept = poisoned.into_inner();
            *kept = Kept::default();
            self.0.clear_poison();
            kept
        })
    }

    /// Reads files and flags, and compiles them.
    ///
    /// # Errors
    /// All errors, together with the warnings.
    pub fn load(&self, sources: &Sources, generation: u64) -> Result<Loaded, Rejected> {
        let kept = &mut *self.kept();

        let mut hashes = HashSet::new();
        let mut needed_bytes = 0;
        let mut refusal = None;
        let read = |name: &str, text: &str, to: &mut Documents| {
            for document in document_texts(text) {
                let hash = kept.hasher.hash_one((name, document));
                hashes.insert(hash);

                if kept.loaded_hashes.as_ref().is_some_and(|loaded| !loaded.contains(&hash)) {
                    needed_bytes += memory::estimate(document);
                }
            }

            if refusal.is_some() {
                return;
            }

            let is_first = kept.loaded_hashes.is_none();
            let whole_bytes = if is_first { 0 } else { needed_bytes + memory::estimate(text) };
            let result = match memory::require(whole_bytes) {
                Ok(()) => {
                    kept.files.read(name, text, to);
                    Ok(())
                }
                Err(whole) => memory::require(needed_bytes).and_then(|()| {
                    kept.files.read_changes(name, text, to).ok_or(whole.for_whole_file())
                }),
            };

            let location = SourceLocation::file(name);
            refusal = result.err().map(|error| Diagnostic::new(&location, error.to_string()));
        };

        let mut documents = Documents::default();
        let (files, proxy) = read_sources(sources, &mut documents, read);
        if let Some(error) = refusal {
            kept.files.abort_round();
            return Err(Rejected { errors: vec![error], warnings: Vec::new() });
        }

        // The files may return to their last valid state, when there is no room to parse it again.
        if documents.errors.is_empty() && documents.count > 0 {
            kept.files.end_round();
        } else {
            kept.files.abort_round();
        }
        let loaded = finish(&mut documents, files, generation, Some(&mut kept.routes))?;

        // A running node keeps its documents while its files are empty.
        if loaded.summary.documents > 0 || kept.loaded_hashes.is_none() {
            kept.loaded_hashes = Some(hashes);
        }
        Ok(Loaded { proxy, ..loaded })
    }

    /// Marks the jobs of `state` as valid because this node served them before its restart; parsing
    /// a million jobs is slow. The scheduler reports jobs that this version cannot parse.
    pub fn trust_jobs(&self, state: &ConfigState) {
        self.kept().jobs = state.documents().jobs().clone();
    }

    /// Compiles stored documents. Warnings are omitted, since `apply` already showed them.
    ///
    /// # Errors
    /// All errors, in document order.
    pub fn load_state(
        &self,
        state: &ConfigState,
        generation: u64,
    ) -> Result<Loaded, Vec<Diagnostic>> {
        let (documents, kept) = (state.documents(), &mut *self.kept());
        let checked = kept.checked.take();
        if let Some(Checked { loaded, .. }) =
            checked.filter(|it| it.documents.compiles_as(documents))
        {
            // These share their memory with the state.
            kept.jobs = documents.jobs().clone();
            let jobs = Jobs::from(kept.jobs.clone()).with_context(loaded.jobs.context().clone());
            let config = loaded.config.with_generation(generation);
            return Ok(Loaded { config, jobs, ..loaded });
        }
        compile(documents, generation, kept)
    }

    /// Validates the documents as a whole, and returns their conflicts.
    ///
    /// # Errors
    /// All errors, in document order.
    pub(crate) fn check(&self, documents: &DocumentSet) -> Result<Vec<Conflict>, Vec<Diagnostic>> {
        let kept = &mut *self.kept();
        kept.checked = None;
        let loaded = compile(documents, 0, kept)?;
        let conflicts = loaded.conflicts.clone();
        kept.checked = Some(Checked { documents: documents.clone(), loaded });
        Ok(conflicts)
    }

    /// Drops the configuration that the last validation compiled and cached, because it will not be
    /// served.
    pub fn forget_checked(&self) {
        self.kept().checked = None;
    }
}

fn compile(
    documents: &DocumentSet,
    generation: u64,
    kept: &mut Kept,
) -> Result<Loaded, Vec<Diagnostic>> {
    let Kept { stored, routes, jobs, .. } = kept;
    let followed = match stored.take() {
        Some(last) => last.follow(documents),
        None => StoredDocuments::of(documents),
    };
    let compiled = followed.and_then(|mut all| {
        let finish = |read: &mut Documents| finish(read, 0, generation, Some(routes));
        let loaded = all.with_jobs(documents.jobs(), jobs, finish).ok()?;
        *stored = Some(all);
        Some(loaded)
    });
    let mut loaded = match compiled {
        Some(loaded) => loaded,
        None => compile_fully(documents, generation, jobs)?,
    };
    *jobs = documents.jobs().clone();
    loaded.warnings.clear();
    loaded.summary.jobs = jobs.len();
    loaded.jobs = Jobs::from(jobs.clone()).with_context(loaded.jobs.context().clone());
    Ok(loaded)
}

/// Compiles without the cache, so that errors are complete and in document order.
fn compile_fully(
    documents: &DocumentSet,
    generation: u64,
    right: &JobDocuments,
) -> Result<Loaded, Vec<Diagnostic>> {
    let mut read = Documents::default();
    for (key, stored) in documents.in_order() {
        read.read_stored(key, &stored.text, &stored.read);
    }
    read.read_jobs(documents.jobs(), right);
    finish(&mut read, 0, generation, None).map_err(|rejected| rejected.errors)
}
