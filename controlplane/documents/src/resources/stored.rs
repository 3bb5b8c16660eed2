//! Caches parsed documents across configurations.
//!
//! Only valid documents with unique names are cached. All others are parsed each time, so that
//! their errors are always reported in full.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::sync::{Arc, OnceLock};

use serde_json::Value as Json;

use super::documents::{Documents, KeptDocument};
use super::listed::ListedDocument;
use super::model::{self, Id, Secret};
use super::tree::{Entry, Mark, Node, Value};
use super::yaml::{self, MAX_VALUES};
use super::{Diagnostic, SourceLocation};
use crate::resources::Key;

/// The cached result of parsing one piece of YAML or JSON text without errors: its documents and
/// warnings.
#[derive(Debug)]
struct Part {
    documents: Box<[KeptDocument]>,
    listed: Box<[ListedDocument]>,
    warnings: Box<[Diagnostic]>,
    /// Number of YAML values in the source text.
    values: usize,
}

impl Part {
    /// Builds a parse cache entry from the documents that `read` collected from one text; `None` if
    /// any has an error.
    fn of(read: Documents, values: usize) -> Option<Self> {
        let documents = read.kept.filter(|kept| kept.len() == read.count)?;
        read.errors.is_empty().then(|| Self {
            documents: documents.into(),
            listed: read.listed.into(),
            warnings: read.warnings.into(),
            values,
        })
    }
}

/// Lazily cached parse result of a stored document, shared by its clones.
#[derive(Clone, Default)]
pub struct ReadOnce(Arc<OnceLock<Option<Arc<Part>>>>);

impl fmt::Debug for ReadOnce {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ReadOnce({})", self.0.get().is_some())
    }
}

/// Always equal: the cached parse result is derived from the document's text, which is compared
/// separately.
impl PartialEq for ReadOnce {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for ReadOnce {}

impl ReadOnce {
    /// Creates a parse cache entry from an already parsed, valid Secret. This avoids parsing its
    /// stored form again, which is slow for a Secret with 100,000 API keys.
    pub(crate) fn of_secret(key: &Key, secret: &Secret) -> Self {
        let place = SourceLocation::file(&key.to_string());
        let document = model::Document::Secret(secret.relocated(place.clone()).into());
        let kept = KeptDocument { kind: "Secret", id: secret.id.clone().into(), place, document };
        let (listed, warnings) = Default::default();
        let part = Part { documents: [kept].into(), listed, warnings, values: 0 };
        Self(Arc::new(Some(Arc::new(part)).into()))
    }

    /// Adopts the cached parse result of a document with equal text. Returns whether the two now
    /// share it, which fails if another thread has already parsed this document.
    pub(super) fn share(&self, equal: &Self) -> bool {
        let Some(Some(read)) = equal.0.get() else { return false };
        let own = self.0.get_or_init(|| Some(read.clone()));
        own.as_ref().is_some_and(|own| Arc::ptr_eq(own, read))
    }

    /// The parsed document, or `None` if it is invalid. The first caller parses it.
    pub(super) fn document(&self, key: &Key, text: &Arc<str>) -> Option<&KeptDocument> {
        self.part(key, text)?.documents.first()
    }

    fn part(&self, key: &Key, text: &Arc<str>) -> Option<&Arc<Part>> {
        let read = || {
            let mut alone = Documents::to_keep();
            alone.read_text(key, text);
            Part::of(alone, 0).map(Arc::new)
        };
        self.0.get_or_init(read).as_ref()
    }
}

impl Documents {
    /// Creates an empty document collector that keeps a copy of each valid document, for the parse
    /// cache.
    fn to_keep() -> Self {
        Self { kept: Some(Vec::new()), ..Self::default() }
    }

    fn add_part(&mut self, part: &Part) {
        part.documents.iter().for_each(|document| self.add(document));
        self.listed.extend_from_slice(&part.listed);
        self.warnings.extend_from_slice(&part.warnings);
        self.count += part.documents.len();
    }

    /// Adds a document stored as canonical JSON, using its cached parse result.
    pub fn read_stored(&mut self, key: &Key, text: &Arc<str>, once: &ReadOnce) {
        // Errors are sorted by file, and each stored document counts as a file.
        self.files.push(key.to_string().into());
        match once.part(key, text) {
            Some(part) => self.add_part(part),
            None => self.read_text(key, text),
        }
    }

    fn read_text(&mut self, key: &Key, text: &Arc<str>) {
        let file: Arc<str> = key.to_string().into();
        // Stored documents need no positions, so the faster JSON parser suffices.
        match serde_json::from_str(text) {
            Ok(document) => self.read_document(&file, &node(document)),
            Err(_) => self.read(&file, text),
        }
    }
}

/// Converts JSON to a tree without positions.
pub(super) fn node(json: Json) -> Node {
    let value = match json {
        Json::Null => Value::Null,
        Json::Bool(value) => Value::Bool(value),
        Json::Number(number) => Value::Number(number.to_string()),
        Json::String(text) => Value::Text(text),
        Json::Array(items) => Value::List(items.into_iter().map(node).collect()),
        Json::Object(entries) => {
            let entry = |(key, value)| Entry { key, at: Mark::default(), value: node(value) };
            Value::Map(entries.into_iter().map(entry).collect())
        }
    };
    Node { at: Mark::default(), value }
}

/// The text of one YAML document of a file, with its parse result.
#[derive(Debug)]
struct FilePart {
    text: Box<str>,
    /// The first line of the text when it was parsed.
    line: u32,
    part: Part,
}

/// Per-document parse cache for files. A document is reused if its text and first line are
/// unchanged.
#[derive(Debug, Default)]
pub(crate) struct FileParts {
    /// The documents parsed when the files were last loaded, by file name and first line.
    last: HashMap<(Arc<str>, u32), FilePart>,
    now: HashMap<(Arc<str>, u32), FilePart>,
}

/// What becomes of the parse result of a document that now begins at another line.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Moved {
    ParseAgain,
    Reuse,
}

/// Why a file could not be read one document at a time.
enum PartsError {
    /// The errors of the first invalid document.
    Invalid(Vec<Diagnostic>),
    /// The file cannot be split, or its documents conflict.
    NeedsWholeFile,
}

/// Splits a file into its documents. A file with ambiguous boundaries stays whole.
pub(crate) fn document_texts(text: &str) -> impl Iterator<Item = &str> {
    parts(text).unwrap_or_else(|| vec![(1, text)]).into_iter().map(|(_, text)| text)
}

impl FileParts {
    /// Reads a file into `documents`, reusing the cached parse results of unchanged documents.
    pub(crate) fn read(&mut self, file: &str, text: &str, documents: &mut Documents) {
        let name: Arc<str> = file.into();

        match self.read_parts(&name, text, documents, Moved::ParseAgain) {
            Ok(lines) => self.add_parts(&name, lines, documents),
            Err(_) => documents.read(file, text),
        }
    }

    /// Like [`Self::read`], but parses only new texts. A document that has moved keeps its old line
    /// numbers until the next `read`. `None` if the file would have to be parsed as a whole.
    pub(crate) fn read_changes(
        &mut self,
        file: &str,
        text: &str,
        documents: &mut Documents,
    ) -> Option<()> {
        let name: Arc<str> = file.into();
        self.follow_moves(&name, &parts(text)?);

        match self.read_parts(&name, text, documents, Moved::Reuse) {
            Ok(lines) => self.add_parts(&name, lines, documents),
            Err(PartsError::Invalid(errors)) => {
                documents.files.push(name);
                documents.errors.extend(errors);
            }
            Err(PartsError::NeedsWholeFile) => return None,
        }
        Some(())
    }

    /// Files the cached documents of `file` under the lines at which their texts begin now.
    fn follow_moves(&mut self, file: &Arc<str>, parts: &[(u32, &str)]) {
        let lines: HashMap<&str, u32> = parts.iter().map(|(line, text)| (*text, *line)).collect();
        let has_moved = |(name, line): &(Arc<str>, u32), part: &mut FilePart| {
            name == file && lines.get(&*part.text).is_some_and(|now| now != line)
        };

        let moved: Vec<_> = self.last.extract_if(has_moved).collect();
        for ((name, _), part) in moved {
            self.last.insert((name, lines[&*part.text]), part);
        }
    }

    fn add_parts(&mut self, name: &Arc<str>, lines: Vec<u32>, documents: &mut Documents) {
        let count = documents.count;
        documents.files.push(name.clone());
        for line in lines {
            if let Some(known) = self.now.get(&(name.clone(), line)) {
                documents.add_part(&known.part);
            }
        }
        if documents.count == count {
            documents.warn_of_empty(name);
        }
    }

    /// Ends a load that has failed, and keeps the documents that it has not used.
    pub(crate) fn abort_round(&mut self) {
        self.last.extend(std::mem::take(&mut self.now));
    }

    /// Ends one load of all files, and evicts the cached documents that it did not use.
    pub(crate) fn end_round(&mut self) {
        self.last = std::mem::take(&mut self.now);
    }

    /// Parses each document of a file separately, and returns their first line numbers.
    fn read_parts(
        &mut self,
        file: &Arc<str>,
        text: &str,
        others: &Documents,
        moved: Moved,
    ) -> Result<Vec<u32>, PartsError> {
        let (mut lines, mut values) = (Vec::new(), 0);
        for (line, text) in parts(text).ok_or(PartsError::NeedsWholeFile)? {
            let key = (file.clone(), line);
            let is_usable = |last: &FilePart| {
                *last.text == *text && (last.line == line || moved == Moved::Reuse)
            };
            let last = self.last.remove(&key).filter(is_usable);
            let part = match last {
                Some(last) => last,
                None => {
                    let mut alone = Documents::to_keep();
                    let yaml = yaml::documents_at(text, Mark { line, column: 1 });
                    let values = yaml.values;
                    alone.read_yaml(file, yaml, &mut |_| {});
                    if !alone.errors.is_empty() {
                        return Err(PartsError::Invalid(alone.errors));
                    }

                    let part = Part::of(alone, values).ok_or(PartsError::NeedsWholeFile)?;
                    FilePart { text: text.into(), line, part }
                }
            };
            values += part.part.values;
            self.now.insert(key, part);
            lines.push(line);
        }
        let mut own: HashSet<(&str, &Id)> = HashSet::new();
        let parts = lines.iter().filter_map(|line| self.now.get(&(file.clone(), *line)));
        let mut all = parts.flat_map(|known| &known.part.documents);
        let is_new = |one: &KeptDocument| !others.known.has(one.kind, &one.id);
        let is_right =
            values <= MAX_VALUES && all.all(|it| is_new(it) && own.insert((it.kind, &it.id)));
        is_right.then_some(lines).ok_or(PartsError::NeedsWholeFile)
    }
}

/// Splits a text into documents with their first lines; `None` if the boundaries are ambiguous.
fn parts(text: &str) -> Option<Vec<(u32, &str)>> {
    let is_json = text.trim_start().starts_with(['{', '[']);
    let (mut parts, mut begin, mut first, mut at) = (Vec::new(), 0, 1, 0);
    for (line, number) in text.split_inclusive('\n').zip(1..) {
        // Directives and `...` affect the next document, and a lone \r is a line break.
        let is_whole = !line.trim_end_matches(['\r', '\n']).contains('\r');
        if is_json || !is_whole || line.starts_with('%') || line.starts_with("...") {
            return None;
        }
        // A document marker never occurs inside a scalar (YAML 1.2.2 section 9.1.2).
        let is_marker = line
            .strip_prefix("---")
            .is_some_and(|rest| rest.is_empty() || rest.starts_with([' ', '\t', '\r', '\n']));
        if is_marker && at > begin {
            parts.push((first, &text[begin..at]));
            (begin, first) = (at, number);
        }
        at += line.len();
    }
    parts.push((first, &text[begin..]));
    Some(parts)
}
