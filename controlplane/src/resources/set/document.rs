//! The stored form of a document: its key and its canonical JSON.

use std::fmt;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json};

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
        let mut json = to_json(node);
        let mut seen = None;
        if let Json::Object(document) = &mut json {
            document.remove("status");
            if let Some(Json::Object(metadata)) = document.get_mut("metadata") {
                seen = metadata.get("resourceVersion").and_then(Json::as_str).map(str::to_owned);
                SERVER_SET_FIELDS.iter().for_each(|field| drop(metadata.remove(*field)));
                if let Some(Json::Object(annotations)) = metadata.get_mut("annotations") {
                    annotations.remove(KUBECTL_COPY);
                    if annotations.is_empty() {
                        metadata.remove("annotations");
                    }
                }
            }
        }
        let key = Key { kind: kind.into(), namespace: id.namespace, name: id.name };
        Self { key, seen, text: escaped(json.to_string()).into() }
    }
}

/// Converts a node to JSON. A null in a map counts as absent, as in Kubernetes.
fn to_json(node: &Node) -> Json {
    match &node.value {
        Value::Null => Json::Null,
        Value::Bool(value) => Json::Bool(*value),
        // Numbers that JSON cannot express occur only in ignored fields.
        Value::Number(text) => match serde_json::from_str::<serde_json::Number>(text) {
            Ok(number) => Json::Number(number),
            Err(_) => Json::String(text.clone()),
        },
        Value::Text(text) => Json::String(text.clone()),
        Value::List(items) => Json::Array(items.iter().map(to_json).collect()),
        Value::Map(entries) => {
            let present = entries.iter().filter(|entry| entry.present().is_some());
            let pairs = present.map(|entry| (entry.key.clone(), to_json(&entry.value)));
            Json::Object(pairs.collect::<Map<_, _>>())
        }
    }
}

/// Escapes the characters that YAML forbids. In JSON they can occur only inside strings.
fn escaped(json: String) -> String {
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
