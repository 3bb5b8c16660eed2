//! Compiles one configuration after the other, and does again only what has changed.
//!
//! What comes out is the same as by compiling each from its beginning: documents and routes are kept,
//! not tables, which are written anew each time.

use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::compile::{Conflict, ResolvedRoutes};
use crate::configuration::ConfigState;
use crate::load::{Loaded, Rejected, Sources, finish, read_sources};
use crate::resources::{
    Diagnostic, DocumentSet, Documents, FileParts, JobDocuments, StoredDocuments,
};
use crate::roster::Jobs;

/// See the module's text.
#[derive(Debug, Default)]
pub struct Compiler(Mutex<Kept>);

/// What is kept of the last configuration.
#[derive(Debug, Default)]
struct Kept {
    files: FileParts,
    /// Those that were applied.
    stored: Option<StoredDocuments>,
    routes: ResolvedRoutes,
    /// Jobs that are right, and need not be read again.
    jobs: JobDocuments,
    checked: Option<Checked>,
}

/// A configuration that was compiled to check it, and that is probably going to be served.
#[derive(Debug)]
struct Checked {
    documents: DocumentSet,
    loaded: Loaded,
}

impl Compiler {
    /// After a panic it begins anew.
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
    /// All that is wrong, and what there is to warn of beside that.
    pub fn load(&self, sources: &Sources, generation: u64) -> Result<Loaded, Rejected> {
        let kept = &mut *self.kept();
        let mut documents = Documents::default();
        let read = |name: &str, text: &str, to: &mut Documents| kept.files.read(name, text, to);
        let (files, proxy) = read_sources(sources, &mut documents, read);
        kept.files.end_round();
        let loaded = finish(&mut documents, files, generation, Some(&mut kept.routes));
        loaded.map(|loaded| Loaded { proxy, ..loaded })
    }

    /// Takes the jobs of a state for right, which this node has served before it ended: to read a million
    /// takes long. Whoever schedules tells of those that this version cannot read.
    pub fn trust_jobs(&self, state: &ConfigState) {
        self.kept().jobs = state.documents().jobs().clone();
    }

    /// Compiles stored documents. There are no warnings: who has applied them has got those.
    ///
    /// # Errors
    /// All that is wrong, by document.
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

    /// Whether these documents make a configuration together, and which routes ask for the same requests.
    ///
    /// # Errors
    /// All that is wrong, by document.
    pub(crate) fn check(&self, documents: &DocumentSet) -> Result<Vec<Conflict>, Vec<Diagnostic>> {
        let kept = &mut *self.kept();
        kept.checked = None;
        let loaded = compile(documents, 0, kept)?;
        let conflicts = loaded.conflicts.clone();
        kept.checked = Some(Checked { documents: documents.clone(), loaded });
        Ok(conflicts)
    }

    /// What was checked last is not going to be served.
    pub(crate) fn forget_checked(&self) {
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
        None => compile_anew(documents, generation, jobs)?,
    };
    *jobs = documents.jobs().clone();
    loaded.warnings.clear();
    loaded.summary.jobs = jobs.len();
    loaded.jobs = Jobs::from(jobs.clone()).with_context(loaded.jobs.context().clone());
    Ok(loaded)
}

/// The same with nothing that is kept: so errors are all there, and in the order of the documents.
fn compile_anew(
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
