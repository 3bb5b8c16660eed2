//! From what a user asks for to a change that is right, or to everything that is wrong with it.
//!
//! The whole configuration that would result is compiled, so that nothing is written that a node
//! could not read. Errors have the places in the user's own files.

use std::collections::BTreeSet;

use crate::compile::Conflict;
use crate::compiler::Compiler;
use crate::configuration::{ConfigState, DocumentChange};
use crate::load::{Rejected, finish};
use crate::resources::listed::{MASK, has_mask};
use crate::resources::{
    Diagnostic, Document, DocumentSet, Documents, JOB, Key, SourceLocation, SourceText, Stored,
    job_name, missing_references,
};

/// A change that is right.
#[derive(Debug)]
pub struct Plan {
    /// Documents that would change; none if all is as wanted already.
    pub changes: Vec<DocumentChange>,
    /// Documents that were given and are there already.
    pub unchanged: Vec<Key>,
    /// What has no effect, and was probably meant to have one.
    pub warnings: Vec<Diagnostic>,
}

/// Why nothing is written.
#[derive(Debug)]
pub enum PlanError {
    /// The documents are wrong.
    Wrong(Vec<Diagnostic>),
    /// There is no such document or revision.
    Missing(String),
    /// Somebody else has changed it since it was read.
    Conflict(String),
}

/// What it takes to have the documents of these texts beside the others.
///
/// # Errors
/// All that is wrong.
pub fn plan_apply(
    compiler: &Compiler,
    state: &ConfigState,
    sources: &[SourceText],
) -> Result<Plan, PlanError> {
    let mut read = Documents::default();
    let mut given: Vec<Document> = Vec::new();
    for source in sources {
        given.extend(read.read_to_store(&source.name, &source.text));
    }
    let keys: BTreeSet<&Key> = given.iter().map(|document| &document.key).collect();
    let Documents { errors, mut warnings, known, .. } = read;
    if !errors.is_empty() {
        return Err(explain(state, &keys, sources, PlanError::Wrong(errors)));
    }
    let (mut changes, mut unchanged) = (Vec::new(), Vec::new());
    for Document { key, seen, text } in &given {
        let there = state.documents().get(key);
        check_seen(key, seen.as_deref(), there.as_ref())?;
        check_secrets(key, text)?;
        match there {
            Some(there) if there.text == *text => unchanged.push(key.clone()),
            _ => changes.push(DocumentChange::to(key.clone(), text.clone())),
        }
    }
    let conflicts = check_result(compiler, state, &changes)
        .map_err(|error| explain(state, &keys, sources, error))?;
    warnings.extend(conflicts.iter().filter_map(|conflict| conflict.warning(&known)));
    let exists = |key: &Key| keys.contains(key) || state.documents().contains(key);
    warnings.extend(given.iter().flat_map(|document| missing_references(document, &known, exists)));
    Ok(Plan { changes, unchanged, warnings })
}

/// What it takes to be without a document.
///
/// # Errors
/// When there is none, or others need it.
pub fn plan_delete(compiler: &Compiler, state: &ConfigState, key: &Key) -> Result<Plan, PlanError> {
    if !state.documents().contains(key) {
        return Err(PlanError::Missing(format!("there is no {key}")));
    }
    let changes = vec![DocumentChange::delete(key.clone())];
    check_result(compiler, state, &changes)?;
    Ok(Plan { changes, unchanged: Vec::new(), warnings: Vec::new() })
}

/// Plans the deletion of those of `keys` that exist.
///
/// # Errors
/// When a remaining document refers to one of them.
pub fn plan_delete_all<'k>(
    compiler: &Compiler,
    state: &ConfigState,
    keys: impl Iterator<Item = &'k Key>,
) -> Result<Plan, PlanError> {
    let existing: BTreeSet<&Key> = keys.filter(|key| state.documents().contains(key)).collect();
    let changes: Vec<_> = existing.into_iter().cloned().map(DocumentChange::delete).collect();
    check_result(compiler, state, &changes)?;
    Ok(Plan { changes, unchanged: Vec::new(), warnings: Vec::new() })
}

/// What it takes to have the documents of an earlier revision, and no others.
///
/// # Errors
/// When that revision is not remembered.
pub fn plan_rollback(
    compiler: &Compiler,
    state: &ConfigState,
    revision: u64,
) -> Result<Plan, PlanError> {
    let Some(then) = state.documents_at(revision) else {
        let oldest = state.history().next().map_or(state.revision(), |first| first.number - 1);
        let newest = state.revision();
        return Err(PlanError::Missing(format!(
            "revision {revision} is not there; there are {oldest} to {newest}"
        )));
    };
    plan_documents(compiler, state, &then)
}

/// What it takes to have these documents and no others.
///
/// # Errors
/// All that is wrong with them.
pub fn plan_documents(
    compiler: &Compiler,
    state: &ConfigState,
    wanted: &DocumentSet,
) -> Result<Plan, PlanError> {
    let gone = state.documents().keys().filter(|key| !wanted.contains(key));
    let mut changes: Vec<_> = gone.map(|key| DocumentChange::delete(Key::clone(&key))).collect();
    for (key, stored) in wanted.iter() {
        if state.documents().get(&key).is_none_or(|there| there.text != stored.text) {
            changes.push(DocumentChange::to(Key::clone(&key), stored.text));
        }
    }
    check_result(compiler, state, &changes)?;
    Ok(Plan { changes, unchanged: Vec::new(), warnings: Vec::new() })
}

/// As `resourceVersion` has it in Kubernetes: who names one has seen that revision of the document.
fn check_seen(key: &Key, seen: Option<&str>, there: Option<&Stored>) -> Result<(), PlanError> {
    let Some(seen) = seen else { return Ok(()) };
    let text = match there {
        Some(there) if there.changed.to_string() == seen => return Ok(()),
        Some(there) => format!(
            "{key}: metadata.resourceVersion is {seen}, and the document has changed since, in \
             revision {}: read it again, or remove resourceVersion",
            there.changed
        ),
        None => format!(
            "{key}: metadata.resourceVersion is {seen}, and there is no such document: remove \
             resourceVersion to create it"
        ),
    };
    Err(PlanError::Conflict(text))
}

/// What `get` prints has no secrets, and must not take the place of what has them.
fn check_secrets(key: &Key, text: &str) -> Result<(), PlanError> {
    if !has_mask(text) {
        return Ok(());
    }
    let text = format!("{key}: {MASK} is a placeholder; replace it with the secret");
    Err(PlanError::Conflict(text))
}

/// Bytes of all documents together but jobs: each node has them in memory, and snapshots of the log, too.
const MOST_BYTES: usize = 64 << 20;
/// The same for jobs, which take less memory.
const MOST_JOB_BYTES: usize = 512 << 20;

/// Compiles the documents that would be there, as each node will; routes that ask for the same requests.
fn check_result(
    compiler: &Compiler,
    state: &ConfigState,
    changes: &[DocumentChange],
) -> Result<Vec<Conflict>, PlanError> {
    let documents = documents_after(state, changes);
    let bytes = documents.others().map(|(_, document)| document.text.len()).sum();
    for (what, bytes, most) in [
        ("configuration", bytes, MOST_BYTES),
        ("ScheduledJobs", documents.jobs().bytes(), MOST_JOB_BYTES),
    ] {
        if bytes > most {
            let (bytes, most) = (bytes >> 20, most >> 20);
            let text = format!("the {what} would have {bytes} MiB; expected at most {most}");
            return Err(PlanError::Conflict(text));
        }
    }
    compiler.check(&documents).map_err(|errors| PlanError::Wrong(whole(errors)))
}

/// The documents that would be there, as old as the next revision would have them.
fn documents_after(state: &ConfigState, changes: &[DocumentChange]) -> DocumentSet {
    let (mut documents, number) = (state.documents().clone(), state.revision() + 1);
    for DocumentChange { key, text, read } in changes {
        let Some(text) = text else {
            documents.remove(key);
            continue;
        };
        // Jobs have no order, and there may be very many of them.
        let before = Some(key).filter(|key| key.kind != JOB).and_then(|key| documents.get(key));
        let created = before.map_or(number, |before| before.created);
        let (text, read) = (text.clone(), read.clone());
        documents.insert(key, Stored { text, created, changed: number, read });
    }
    documents
}

/// All that is wrong with texts beside the documents that are there, with its places in the texts;
/// `otherwise` if that is nothing. Slow: for who has made a mistake.
fn explain(
    state: &ConfigState,
    given: &BTreeSet<&Key>,
    sources: &[SourceText],
    otherwise: PlanError,
) -> PlanError {
    let mut read = Documents::default();
    let mut names = BTreeSet::new();
    for (key, stored) in
        state.documents().in_order().into_iter().filter(|(key, _)| !given.contains(key))
    {
        read.read_stored(key, &stored.text, &stored.read);
        names.insert(key.to_string());
    }
    sources.iter().for_each(|source| read.read(&source.name, &source.text));
    let mut jobs = state.documents().jobs().clone();
    for key in given.iter().filter(|key| key.kind == JOB) {
        jobs.remove(&job_name(&key.namespace, &key.name));
    }
    names.extend(read.read_dependent_jobs(&jobs).iter().map(Key::to_string));
    let Err(Rejected { errors, .. }) = finish(&mut read, sources.len(), 0, None) else {
        return otherwise;
    };
    let is_stored = |error: &Diagnostic| names.contains(&*error.location.file);
    let (stored, own): (Vec<_>, Vec<_>) = errors.into_iter().partition(is_stored);
    PlanError::Wrong([own, whole(stored)].concat())
}

/// Lines and columns of stored documents are nobody's.
fn whole(errors: Vec<Diagnostic>) -> Vec<Diagnostic> {
    let whole = |error: Diagnostic| Diagnostic {
        location: SourceLocation::file(&error.location.file),
        text: error.text,
    };
    errors.into_iter().map(whole).collect()
}
