//! Turns an apply, delete or rollback request into a validated change, or into its errors.
//!
//! The whole resulting configuration is compiled, so nothing is written that a node could not load.
//! Errors point into the user's own files.

use std::collections::{BTreeSet, HashMap};

use crate::compile::Conflict;
use crate::configuration::compiler::Compiler;
use crate::configuration::load::{Rejected, finish};
use crate::configuration::memory::NoRoom;
use crate::configuration::rebuild::Rebuild;
use crate::configuration::unchanged::Submitted;
use crate::configuration::{ConfigState, DocumentChange, memory};
use crate::resources::listed::{MASK, has_mask};
use crate::resources::{
    Diagnostic, Document, DocumentSet, Documents, JOB, Key, ReadOnce, SourceLocation, SourceText,
    Stored, job_key, job_name, missing_references,
};

/// A validated change of documents.
#[derive(Debug)]
pub struct Plan {
    /// Documents that would change; empty if the request has no effect.
    pub changes: Vec<DocumentChange>,
    /// The submitted documents that equal the stored ones.
    pub unchanged: Vec<Key>,
    /// Probable mistakes that do not prevent the change.
    pub warnings: Vec<Diagnostic>,
}

/// Why a change is rejected.
#[derive(Debug)]
pub enum PlanError {
    /// The documents are invalid.
    Wrong(Vec<Diagnostic>),
    /// There is no such document or revision.
    Missing(String),
    /// The change conflicts with the stored state, for example by a stale `resourceVersion`.
    Conflict(String),
}

/// Plans creating or replacing the documents in `sources`.
///
/// # Errors
/// The documents are invalid, conflict with the stored ones, or do not fit into the node's memory.
pub fn plan_apply(
    compiler: &Compiler,
    state: &ConfigState,
    sources: &[SourceText],
) -> Result<Plan, PlanError> {
    if require_memory_to_parse(sources).is_ok() {
        return plan_sources(compiler, state, sources);
    }

    let Submitted { sources, unchanged } = Submitted::divide(state.documents(), sources);
    if sources.is_empty() {
        let unchanged = unchanged.into_iter().collect();
        return Ok(Plan { changes: Vec::new(), unchanged, warnings: Vec::new() });
    }

    require_memory_to_parse(&sources)?;
    let mut plan = plan_sources(compiler, state, &sources)?;

    let mut given = plan.changes.iter().map(|change| &change.key).chain(&plan.unchanged);
    if let Some(key) = given.find(|key| unchanged.contains(key)) {
        return Err(PlanError::Conflict(format!("{key} exists twice")));
    }

    plan.unchanged.extend(unchanged);
    Ok(plan)
}

fn plan_sources(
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
    let Documents { errors, mut warnings, known, model, .. } = read;
    if !errors.is_empty() {
        return Err(explain(state, &keys, sources, PlanError::Wrong(errors)));
    }
    let secrets = model.secrets.iter().map(|it| (("Secret", &*it.id.namespace, &*it.id.name), it));
    let secrets: HashMap<_, _> = secrets.collect();
    let (mut changes, mut unchanged) = (Vec::new(), Vec::new());
    for Document { key, seen, text } in &given {
        let there = state.documents().get(key);
        check_seen(key, seen.as_deref(), there.as_ref())?;
        check_secrets(key, text)?;
        match there {
            Some(there) if there.text == *text => unchanged.push(key.clone()),
            _ => {
                let secret = secrets.get(&(&*key.kind, &*key.namespace, &*key.name));
                let read = secret.map(|it| ReadOnce::of_secret(key, it)).unwrap_or_default();
                changes.push(DocumentChange { key: key.clone(), text: Some(text.clone()), read });
            }
        }
    }
    let conflicts = check_result(compiler, state, &changes)
        .map_err(|error| explain(state, &keys, sources, error))?;
    warnings.extend(conflicts.iter().filter_map(|conflict| conflict.warning(&known)));
    let exists = |key: &Key| keys.contains(key) || state.documents().contains(key);
    warnings.extend(given.iter().flat_map(|document| missing_references(document, &known, exists)));
    Ok(Plan { changes, unchanged, warnings })
}

/// Plans the deletion of a document.
///
/// # Errors
/// The document does not exist, or another one refers to it.
pub fn plan_delete(compiler: &Compiler, state: &ConfigState, key: &Key) -> Result<Plan, PlanError> {
    if !state.documents().contains(key) {
        return Err(PlanError::Missing(format!("there is no {key}")));
    }
    let changes = vec![DocumentChange::delete(key.clone())];
    check_result(compiler, state, &changes)?;
    Ok(Plan { changes, unchanged: Vec::new(), warnings: Vec::new() })
}

/// Plans the deletion of the given documents, skipping missing ones.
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

/// Plans restoring exactly the documents of an earlier revision.
///
/// # Errors
/// The revision is outside the history.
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

/// Plans replacing all documents with `wanted`.
///
/// # Errors
/// The documents are invalid, or do not fit into the node's memory.
pub fn plan_documents(
    compiler: &Compiler,
    state: &ConfigState,
    wanted: &DocumentSet,
) -> Result<Plan, PlanError> {
    let current = state.documents();
    require_room(current, wanted)?;

    let mut keys = Vec::from_iter(wanted.changed_others(current).into_iter().cloned());
    wanted.jobs().compare(current.jobs(), |name, _| keys.push(job_key(name)));

    let change = |key| match wanted.get(&key) {
        Some(stored) => DocumentChange::to(key, stored.text),
        None => DocumentChange::delete(key),
    };
    let mut changes = Vec::from_iter(keys.into_iter().map(change));
    // Responses list the deletions first, and the jobs at the place of their kind.
    changes.sort_by_cached_key(|change| (change.text.is_some(), change.key.kind.clone()));

    check_result(compiler, state, &changes)?;
    Ok(Plan { changes, unchanged: Vec::new(), warnings: Vec::new() })
}

/// Checks that the node has the memory to replace the `current` documents by the `wanted` ones.
///
/// # Errors
/// The documents that are new or different do not fit.
pub fn require_room(current: &DocumentSet, wanted: &DocumentSet) -> Result<(), PlanError> {
    require_memory(memory::estimate_change(current, wanted))
}

fn require_memory_to_parse(sources: &[SourceText]) -> Result<(), PlanError> {
    require_memory(sources.iter().map(|source| memory::estimate(&source.text)).sum())
}

fn require_memory(bytes: usize) -> Result<(), PlanError> {
    memory::require(bytes).map_err(|error| PlanError::Conflict(error.to_string()))
}

/// Checks `metadata.resourceVersion` for optimistic concurrency, as Kubernetes does.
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

/// Rejects masked secrets, so that applying the output of `get` cannot overwrite real ones.
fn check_secrets(key: &Key, text: &str) -> Result<(), PlanError> {
    if !has_mask(text) {
        return Ok(());
    }
    let text = format!("{key}: {MASK} is a placeholder; replace it with the secret");
    Err(PlanError::Conflict(text))
}

/// Size limit of a backup's JSON in a restore. It holds any state within the limits below: documents
/// grow by their keys and escapes, and the last revision can hold as many again.
pub const MAX_BACKUP_BYTES: u64 = 4 << 30;
/// Size limit of all documents except jobs. Each node holds them in memory and in Raft snapshots.
pub(super) const MAX_BYTES: usize = 64 << 20;
/// Size limit of all jobs, which are stored more compactly.
pub(super) const MAX_JOB_BYTES: usize = 512 << 20;

/// Compiles the resulting configuration as each node will, and returns its conflicts.
fn check_result(
    compiler: &Compiler,
    state: &ConfigState,
    changes: &[DocumentChange],
) -> Result<Vec<Conflict>, PlanError> {
    let documents = documents_after(state, changes);
    let bytes = documents.others().map(|(_, document)| document.text.len()).sum();
    for (what, bytes, max) in [
        ("configuration", bytes, MAX_BYTES),
        ("ScheduledJobs", documents.jobs().bytes(), MAX_JOB_BYTES),
    ] {
        if bytes > max {
            let (bytes, max) = (bytes >> 20, max >> 20);
            let text = format!("the {what} would have {bytes} MiB; expected at most {max}");
            return Err(PlanError::Conflict(text));
        }
    }

    let only_deletes = changes.iter().all(|change| change.text.is_none());
    let before = state.documents().others().count();
    let rebuild = Rebuild::new(before, documents.others().count(), only_deletes);
    if !rebuild.fits() {
        return Err(PlanError::Conflict(NoRoom::to_rebuild(rebuild.bytes).to_string()));
    }

    compiler.check(&documents).map_err(|errors| PlanError::Wrong(whole(errors)))
}

/// The configuration documents as they would be stored after `changes`.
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

/// Recompiles the user's files (`sources`) together with the stored documents, so that errors point
/// to lines in those files. Returns the error `otherwise` if that finds none. Slow, so only for the
/// error path.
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

/// Removes the line and column from each error, since positions in a stored document do not match
/// the user's files.
fn whole(errors: Vec<Diagnostic>) -> Vec<Diagnostic> {
    let whole = |error: Diagnostic| Diagnostic {
        location: SourceLocation::file(&error.location.file),
        text: error.text,
    };
    errors.into_iter().map(whole).collect()
}
