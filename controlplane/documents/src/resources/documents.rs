//! Reads files into the model: validates each document, and checks that its name is unique.

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::canonical::canonical;
use super::diagnostic::{Diagnostic, SourceLocation};
use super::kinds::{KINDS, kind};
use super::listed::ListedDocument;
use super::lists::{self, members};
use super::model::{self, Id, Model, ModelReader};
use super::schema::Kind;
use super::tree::{Entry, Mark, Node, Value};
use super::{check, lookalikes, yaml};
use crate::resources::{Document, JOB, JobDocuments, Key, PROXY_FLAG, job_name, split_name};
use crate::suggest::{hint, nearest};

/// Kinds that are planned but not supported yet.
const LATER: [&str; 2] = ["CachePolicy", "UDPRoute"];

/// Unsupported Kubernetes kinds that often share a file with supported ones, each with advice for
/// the user.
const OTHERS: [(&str, &str); 12] = [
    ("CronJob", "`corelane job import FILE` converts it to a ScheduledJob"),
    ("DaemonSet", NO_CONTAINERS),
    ("Deployment", NO_CONTAINERS),
    ("Endpoints", "write an EndpointSlice"),
    ("GatewayClass", "remove it; there is one class, corelane"),
    ("Ingress", "write an HTTPRoute"),
    ("IngressClass", "remove it"),
    ("Job", "write a ScheduledJob"),
    ("Namespace", "remove it; a namespace needs no document"),
    ("Pod", NO_CONTAINERS),
    ("ReplicaSet", NO_CONTAINERS),
    ("StatefulSet", NO_CONTAINERS),
];

const NO_CONTAINERS: &str =
    "remove it; Corelane runs no containers, and an EndpointSlice lists their addresses";

/// Accumulates parsed documents and their diagnostics.
#[derive(Debug, Default)]
pub struct Documents {
    /// Documents that passed their own validation.
    pub model: Model,
    /// Invalid documents, as far as they could be read, for checking references from and to them.
    pub(crate) partial: Model,
    /// Probable mistakes that do not prevent loading.
    pub(crate) warnings: Vec<Diagnostic>,
    /// Errors of individual documents.
    pub errors: Vec<Diagnostic>,
    /// Names and locations of all documents, including invalid ones.
    pub(crate) known: DocumentIndex,
    /// Every document as it was written.
    pub(crate) listed: Vec<ListedDocument>,
    /// Whether `listed` stays empty, since nothing will display the documents.
    pub(super) skips_listing: bool,
    /// Names of the files read so far, in order.
    pub(crate) files: Vec<Arc<str>>,
    /// Number of documents read.
    pub(crate) count: usize,
    /// Copies of the valid documents, for the parse cache; `None` if the caller does not cache
    /// them.
    pub(super) kept: Option<Vec<KeptDocument>>,
}

/// A valid document in cacheable form. Clones share it.
#[derive(Clone, Debug)]
pub(super) struct KeptDocument {
    pub(super) kind: &'static str,
    pub(super) id: Arc<Id>,
    /// Source location of the document's name.
    pub(super) place: SourceLocation,
    pub(super) document: model::Document,
}

/// Document locations by name. Rebuilt for each configuration, so it uses a fast hasher.
type PlacesOfKind = HashMap<Arc<Id>, SourceLocation, rapidhash::fast::RandomState>;

/// Index of all documents, valid or not.
#[derive(Debug, Default)]
pub(crate) struct DocumentIndex {
    /// Document locations by kind.
    places: HashMap<&'static str, PlacesOfKind>,
    /// The stored ScheduledJobs. Only those that have been parsed are also in `places`.
    jobs: JobDocuments,
    /// Number of name suggestions made so far, limited by [`MAX_HINTS`].
    hints: AtomicUsize,
}

/// Maximum number of "did you mean" suggestions. Each scans all names, which is too slow for 10,000
/// errors.
const MAX_HINTS: usize = 10;
/// Maximum number of stored job names that one suggestion scans.
const MAX_COMPARED: usize = 100_000;

impl DocumentIndex {
    /// Whether a document with this kind and name exists.
    pub(crate) fn has(&self, kind: &'static str, id: &Id) -> bool {
        self.place(kind, id).is_some()
            || kind == JOB && self.jobs.contains(&job_name(&id.namespace, &id.name))
    }

    /// The spec of a job that was stored with `apply`.
    pub(crate) fn stored_job(&self, id: &Id) -> Option<Arc<crate::schedule::JobSpec>> {
        let name = job_name(&id.namespace, &id.name);
        super::read_spec(&name, &self.jobs.text(&name)?)
    }

    pub(super) fn set_jobs(&mut self, jobs: &JobDocuments) {
        self.jobs = jobs.clone();
    }

    /// Source location of a document.
    pub(crate) fn place(&self, kind: &'static str, id: &Id) -> Option<&SourceLocation> {
        self.places.get(kind)?.get(id)
    }

    fn remove(&mut self, kind: &'static str, id: &Id) {
        self.places.get_mut(kind).and_then(|of_kind| of_kind.remove(id));
    }

    /// Records a document, unless one with this name exists.
    fn add(&mut self, kind: &'static str, id: Arc<Id>, place: SourceLocation) {
        self.places.entry(kind).or_default().entry(id).or_insert(place);
    }

    /// Number of documents of a kind.
    pub(crate) fn count(&self, kind: &'static str) -> usize {
        self.places.get(kind).map_or(0, HashMap::len)
    }

    /// The sorted names of all documents of a kind.
    pub(crate) fn all(&self, kind: &'static str) -> Vec<&Id> {
        let of_kind = self.places.get(kind).into_iter().flat_map(HashMap::keys);
        let mut all: Vec<&Id> = of_kind.map(|id| &**id).collect();
        all.sort();
        all
    }

    /// Suggests similar names in the same namespace, as an error suffix. Empty after the first few
    /// errors.
    pub(crate) fn hint(&self, kind: &'static str, id: &Id) -> String {
        if self.hints.fetch_add(1, Ordering::Relaxed) >= MAX_HINTS {
            return String::new();
        }
        let all = self.all(kind).into_iter().filter(|other| other.namespace == id.namespace);
        let stored = self.jobs.names().filter(|_| kind == JOB).map(split_name);
        let stored = stored.filter(|(namespace, _)| *namespace == id.namespace);
        let stored = stored.take(MAX_COMPARED).map(|(_, name)| name);
        hint(&id.name, all.map(|other| other.name.as_str()).chain(stored))
    }
}

impl Documents {
    /// Reads all documents of a file.
    pub(crate) fn read(&mut self, file: &str, text: &str) {
        self.read_and(file, text, &mut |_| {});
    }

    /// Reads the Secrets of a file, and no other documents.
    pub(crate) fn read_secrets(&mut self, file: &str, text: &str) {
        let (file, yaml): (Arc<str>, _) = (file.into(), yaml::documents(text));
        for wrong in yaml.errors {
            self.error(&file, wrong.at, wrong.text);
        }
        for document in yaml.whole.iter().flat_map(members).map(canonical) {
            if document.get("kind").and_then(Node::text) == Some("Secret") {
                self.document(&file, &document);
            }
        }
    }

    /// Reads all documents of a file, and returns each one that has a kind and a name in the form
    /// in which the cluster stores it (key and canonical JSON).
    pub(crate) fn read_to_store(&mut self, file: &str, text: &str) -> Vec<Document> {
        let mut stored = Vec::new();
        self.skips_listing = true;
        self.read_and(file, text, &mut |document| stored.extend(to_store(document)));
        stored
    }

    /// Reads all documents of a file, and calls `see` for each. Returns the documents' keys with
    /// the line and column of their names.
    pub(super) fn read_with_visitor(
        mut self,
        file: &str,
        text: &str,
        see: &mut dyn FnMut(&Node),
    ) -> Vec<(Key, (u32, u32))> {
        self.read_and(file, text, see);
        let of_kind = |(kind, places): (&&'static str, &PlacesOfKind)| {
            let key = |id: &Id| Key {
                kind: (*kind).into(),
                namespace: id.namespace.clone(),
                name: id.name.clone(),
            };
            let places = places.iter().map(|(id, place)| (key(id), (place.line, place.column)));
            places.collect::<Vec<_>>()
        };
        self.known.places.iter().flat_map(of_kind).collect()
    }

    fn read_and(&mut self, file: &str, text: &str, see: &mut dyn FnMut(&Node)) {
        let file: Arc<str> = file.into();
        self.files.push(file.clone());
        let mut earlier = std::mem::take(&mut self.errors);
        let (yaml, count) = (yaml::documents(text), self.count);
        let is_valid = yaml.errors.is_empty();
        self.read_yaml(&file, yaml, see);
        if is_valid && self.count == count {
            self.warn_of_empty(&file);
        }
        lookalikes::explain(&file, text, &mut self.errors);
        earlier.append(&mut self.errors);
        self.errors = earlier;
    }

    /// Warns of a file without a document.
    pub(super) fn warn_of_empty(&mut self, file: &Arc<str>) {
        if **file != *PROXY_FLAG {
            let text = "it contains no document";
            self.warnings.push(Diagnostic::new(&SourceLocation::file(file), text));
        }
    }

    /// Reads the only document of a file.
    pub(super) fn read_document(&mut self, file: &Arc<str>, document: &Node) {
        self.count += 1;
        self.document(file, &canonical(Cow::Borrowed(document)));
    }

    /// Adds a cached document that is not present yet.
    pub(super) fn add(&mut self, kept: &KeptDocument) {
        let KeptDocument { kind, id, place, document } = kept.clone();
        self.known.add(kind, id, place);
        self.model.add(document);
    }

    /// Replaces a previously added document with a new version, or removes it if `new` is `None`.
    pub(super) fn replace(&mut self, old: &KeptDocument, new: Option<&KeptDocument>) {
        self.model.replace(&old.document, new.map(|new| new.document.clone()));
        if new.is_none() {
            self.known.remove(old.kind, &old.id);
            self.count -= 1;
        }
    }

    /// Removes the parsed ScheduledJobs from the collected documents, and clears the warnings.
    pub(super) fn forget_jobs(&mut self) {
        self.model.jobs.clear();
        self.known.places.remove(JOB);
        self.known.jobs = JobDocuments::default();
        self.warnings.clear();
        self.files.clear();
    }

    /// Reads the documents of a file, or of a part of one.
    pub(super) fn read_yaml(
        &mut self,
        file: &Arc<str>,
        yaml: yaml::Documents,
        see: &mut dyn FnMut(&Node),
    ) {
        for wrong in yaml.errors {
            self.error(file, wrong.at, wrong.text);
        }
        // `---` with nothing after it is no document.
        let there = yaml.whole.iter().filter(|document| !matches!(document.value, Value::Null));
        for document in &there.flat_map(members).map(canonical).collect::<Vec<_>>() {
            let source = match &**file {
                PROXY_FLAG => SourceLocation::file(PROXY_FLAG), // generated, so lines mean nothing
                _ => location(file, document.at),
            };
            self.count += 1;
            if !self.skips_listing {
                self.listed.push(ListedDocument::new(source, document));
            }
            self.document(file, document);
            see(document);
        }
        for document in yaml.broken.iter().flat_map(members) {
            let document = &*document;
            let name = document.get("kind").and_then(Node::text);
            if let (Some(kind), Some(id)) = (name.and_then(kind), id(document)) {
                self.known.add(kind.name, id.into(), location(file, document.at));
            }
        }
    }

    fn error(&mut self, file: &Arc<str>, at: Mark, text: impl Into<String>) {
        self.errors.push(Diagnostic::new(&location(file, at), text));
    }

    pub(super) fn document(&mut self, file: &Arc<str>, document: &Node) {
        let Some(kind) = self.kind(file, document) else { return };
        let errors = check::check(document, kind);
        let (mut right, mut is_first) = (errors.is_empty(), true);
        let wrong: HashSet<Mark> = errors.iter().map(|error| error.at).collect();
        for error in errors {
            self.error(file, error.at, error.text);
        }
        self.warn(file, kind, document, &wrong);
        let Some(id) = id(document).map(Arc::new) else { return };
        let at = document.get("metadata").and_then(|m| m.get("name")).unwrap_or(document).at;
        let place = location(file, at);
        if let Some(first) = self.known.place(kind.name, &id) {
            let text = format!("{} {id} exists twice; the first one is at {first}", kind.name);
            self.error(file, at, text);
            (right, is_first) = (false, false);
        } else {
            self.known.add(kind.name, id.clone(), place.clone());
        }
        let before = self.errors.len();
        // Read the document in any case, since that finds further errors.
        let mut reader = ModelReader {
            file,
            errors: &mut self.errors,
            warnings: &mut self.warnings,
            misspelt: &wrong,
        };
        let read = model::read(kind.name, Id::clone(&id), place.clone(), document, &mut reader);
        let as_before = reader.errors.len() == before;
        match read {
            Some(read) if right && as_before => {
                if let Some(kept) = &mut self.kept {
                    kept.push(KeptDocument { kind: kind.name, id, place, document: read.clone() });
                }
                self.model.add(read);
            }
            // With an invalid namespace, references cannot be checked.
            Some(read) if is_namespace_valid(document, &wrong) => {
                let parts = model::are_parts_valid(kind.name, document, &wrong);
                let is_target = is_first && as_before && parts;
                self.partial.add(if is_target { read } else { read.without_targets() });
            }
            _ => {}
        }
    }

    /// Warns about probable mistakes: misspelt metadata, unknown annotations and typographic
    /// quotes.
    fn warn(&mut self, file: &Arc<str>, kind: &Kind, document: &Node, wrong: &HashSet<Mark>) {
        let mut warn = |at: Mark, text: String| {
            self.warnings.push(Diagnostic::new(&location(file, at), text));
        };
        let metadata = document.get("metadata").map_or(&[][..], Node::entries);
        let known = ["name", "namespace", "labels", "annotations"];
        for Entry { key, at, .. } in metadata.iter().filter(|entry| !known.contains(&&*entry.key)) {
            if let Some(suggestion) = nearest(key, known) {
                warn(*at, format!("metadata.{key} has no effect; did you mean {suggestion}?"));
            }
        }
        let annotations = document.get("metadata").and_then(|metadata| metadata.get("annotations"));
        for entry in annotations.map_or(&[][..], Node::entries) {
            let is_ours = entry.key.starts_with("corelane.dev/");
            if is_ours && (kind.name != "Service" || entry.key != model::BALANCE) {
                let (name, balance) = (&entry.key, model::BALANCE);
                let text = format!(
                    "metadata.annotations.{name} has no effect; there is {balance}, for a Service"
                );
                warn(entry.at, text);
            }
        }
        let mut quoted = Vec::new();
        lookalikes::quoted(document, &mut quoted);
        for (at, quote) in quoted.into_iter().filter(|(at, _)| !wrong.contains(at)) {
            warn(at, format!("the typographic quote {quote} is a part of the text; write ' or \""));
        }
    }

    /// Determines the kind of a document, or reports why it cannot.
    fn kind(&mut self, file: &Arc<str>, document: &Node) -> Option<&'static Kind> {
        if !matches!(document.value, Value::Map(_)) {
            let text = "expected a document with apiVersion, kind and metadata, not ";
            self.error(file, document.at, text.to_owned() + &document.described());
            return None;
        }
        let word = |name: &str| document.entries().iter().find(|entry| entry.key == name);
        let text = |entry: Option<&Entry>| entry.and_then(|e| e.value.text().map(str::to_owned));
        let (named, version) = (word("kind"), word("apiVersion"));
        let Some(name) = text(named) else {
            let mut entries = document.entries().iter();
            if let Some(suggestion) = entries.find(|it| it.key.eq_ignore_ascii_case("kind"))
                && named.is_none()
            {
                let text = format!("{}: unknown field; did you mean kind?", suggestion.key);
                self.error(file, suggestion.at, text);
                return None;
            }
            let names: Vec<_> = KINDS.iter().map(|kind| kind.name).collect();
            let at = named.map_or(document.at, |entry| entry.value.at);
            self.error(file, at, format!("kind is required: one of {}", names.join(", ")));
            return None;
        };
        let at = named.map_or(document.at, |entry| entry.value.at);
        let Some(kind) = kind(&name) else {
            if let Some(wrong) = lists::mistake(document, &name) {
                self.error(file, wrong.at, wrong.text);
                return None;
            }
            let text = if LATER.contains(&name.as_str()) {
                format!("kind: {name} is not supported yet")
            } else if let Some((_, instead)) = OTHERS.iter().find(|(other, _)| *other == name) {
                format!("kind: there is no {name} here: {instead}")
            } else {
                let names = || KINDS.iter().map(|kind| kind.name);
                // Register the intended kind, so that references to it cause no further errors.
                if let (Some(suggestion), Some(id)) = (nearest(&name, names()), id(document)) {
                    self.known.add(suggestion, id.into(), location(file, document.at));
                }
                let names = names();
                format!("kind: unknown kind '{}'{}", name.escape_debug(), hint(&name, names))
            };
            self.error(file, at, text);
            return None;
        };
        match version {
            Some(entry) if kind.versions().any(|api| entry.value.text() == Some(api)) => {}
            Some(entry) => {
                let given = entry.value.described();
                let text = format!("apiVersion: expected {} for {name}, not {given}", kind.api);
                self.error(file, entry.value.at, text);
            }
            None => {
                let text = format!("apiVersion is required: {} for {name}", kind.api);
                self.error(file, document.at, text);
            }
        }
        Some(kind)
    }
}

/// Converts a document to the form in which the cluster stores it (key and canonical JSON), if it
/// has a kind and a name. Does not validate it: [`Documents`] reports its errors.
fn to_store(document: &Node) -> Option<Document> {
    let kind = document.get("kind").and_then(Node::text).and_then(kind)?;
    Some(Document::new(kind.name, id(document)?, document))
}

/// The namespace and name of a document, if it has a name.
fn id(document: &Node) -> Option<Id> {
    let metadata = document.get("metadata")?;
    let name = metadata.get("name")?.text()?.to_owned();
    let namespace = metadata.get("namespace").and_then(Node::text);
    // As in Kubernetes, an empty namespace means the default.
    let namespace = namespace.filter(|text| !text.is_empty()).unwrap_or("default").to_owned();
    Some(Id { namespace, name })
}

/// Whether the document's namespace is valid or absent.
fn is_namespace_valid(document: &Node, wrong: &HashSet<Mark>) -> bool {
    let namespace = document.get("metadata").and_then(|metadata| metadata.get("namespace"));
    namespace.is_none_or(|namespace| !wrong.contains(&namespace.at))
}

fn location(file: &Arc<str>, at: Mark) -> SourceLocation {
    SourceLocation { file: file.clone(), line: at.line, column: at.column }
}
