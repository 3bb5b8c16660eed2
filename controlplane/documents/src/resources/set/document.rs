//! The stored form of a document: its key and its canonical JSON.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize, Serializer};

use crate::resources::ReadOnce;
use crate::resources::model::Id;
use crate::resources::tree::{Node, Value};

/// Fields of `metadata` that the API server sets. They are not part of the desired state.
const SERVER_SET_FIELDS: [&str; 6] =
    ["creationTimestamp", "generation", "managedFields", "resourceVersion", "selfLink", "uid"];

/// An annotation in which kubectl keeps a second copy of the document.
const KUBECTL_COPY: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// Kind, namespace and name of a document.
#[derive(
    Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
pub struct Key {
    /// The kind, such as HTTPRoute.
    pub kind: String,
    /// The namespace; `default` if the document has none.
    pub namespace: String,
    /// The document's `metadata.name`.
    pub name: String,
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &*self.namespace {
            "default" => write!(f, "{} {}", self.kind, self.name),
            namespace => write!(f, "{} {namespace}/{}", self.kind, self.name),
        }
    }
}

/// The text of a configuration file, and its name in errors.
#[derive(
    Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize, schemars::JsonSchema,
)]
pub struct SourceText {
    /// The file name as the user gave it.
    pub name: String,
    /// The file's content, in YAML or JSON.
    pub text: String,
}

/// A stored document with its revisions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stored {
    /// The document as canonical JSON.
    pub text: Arc<str>,
    /// The revision that created the document.
    pub created: u64,
    /// The revision that last changed the document.
    pub changed: u64,
    /// The parsed form of the document, if it has been parsed.
    #[serde(skip)]
    pub read: ReadOnce,
}

/// A parsed document, ready to store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Document {
    /// The document's kind, namespace and name.
    pub key: Key,
    /// `metadata.resourceVersion`: the revision that the writer has seen.
    pub seen: Option<String>,
    /// Canonical JSON: sorted keys, no spaces and no server-set fields, so that equal documents
    /// have equal texts.
    pub text: Arc<str>,
}

impl Document {
    pub(crate) fn new(kind: &str, id: Id, node: &Node) -> Self {
        let mut fields = BTreeMap::new();
        for entry in node.entries().iter().filter(|it| it.key != "status") {
            fields.extend(entry.present().map(|value| (&*entry.key, Canonical(value))));
        }
        let metadata = node.get("metadata");
        let seen = metadata.and_then(|it| it.get("resourceVersion")?.text()).map(str::to_owned);
        let desired = metadata.map(desired_metadata);
        fields.extend(desired.as_ref().map(|it| ("metadata", Canonical(it))));
        let json = serde_json::to_string(&fields).unwrap_or_default(); // all keys are strings
        let key = Key { kind: kind.into(), namespace: id.namespace, name: id.name };
        Self { key, seen, text: escaped(json).into() }
    }
}

/// A document's metadata without the fields that servers and kubectl add.
fn desired_metadata(metadata: &Node) -> Node {
    let mut metadata = metadata.clone();
    if let Value::Map(entries) = &mut metadata.value {
        entries.retain_mut(|entry| match (&*entry.key, &mut entry.value.value) {
            ("annotations", Value::Map(annotations)) => {
                annotations.retain(|it| it.key != KUBECTL_COPY && it.present().is_some());
                !annotations.is_empty()
            }
            (key, _) => !SERVER_SET_FIELDS.contains(&key),
        });
    }
    metadata
}

/// Serializes a node with sorted keys. A null in a map counts as absent, as in Kubernetes.
struct Canonical<'a>(&'a Node);

impl Serialize for Canonical<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match &self.0.value {
            Value::Null => serializer.serialize_unit(),
            Value::Bool(value) => serializer.serialize_bool(*value),
            // Numbers that JSON cannot express occur only in ignored fields.
            Value::Number(text) => match serde_json::from_str::<serde_json::Number>(text) {
                Ok(number) => number.serialize(serializer),
                Err(_) => serializer.serialize_str(text),
            },
            Value::Text(text) => serializer.serialize_str(text),
            Value::List(items) => serializer.collect_seq(items.iter().map(Canonical)),
            Value::Map(entries) => {
                let present =
                    entries.iter().filter_map(|it| Some((&*it.key, Canonical(it.present()?))));
                let mut sorted: Vec<_> = present.collect();
                sorted.sort_by_key(|(key, _)| *key);
                serializer.collect_map(sorted)
            }
        }
    }
}

/// Escapes the characters that YAML forbids. In JSON they can occur only inside strings.
pub(crate) fn escaped(json: String) -> String {
    if json.is_ascii() && !json.contains('\u{7f}') {
        return json;
    }
    let mut text = String::with_capacity(json.len());
    for letter in json.chars() {
        match letter {
            '\u{7f}'..='\u{9f}' | '\u{2028}' | '\u{2029}' | '\u{feff}' => {
                text.push_str(&format!("\\u{:04x}", u32::from(letter)));
            }
            _ => text.push(letter),
        }
    }
    text
}
