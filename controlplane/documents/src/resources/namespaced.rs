//! Puts the documents of a file into a namespace, for `apply -n`.
//!
//! The client does this, so it works with nodes of every release. The result is JSON in which each
//! value keeps its line, so that the node's errors point into the user's file.

use super::canonical::canonical;
use super::formats::NAMESPACE;
use super::lists::members;
use super::set::document::{SourceText, escaped};
use super::tree::{Entry, Mark, Node, Value};
use super::yaml;

/// Kinds that describe the whole cluster, and exist only in the namespace `default`.
const CLUSTER_KINDS: [&str; 3] = ["Keyspace", "ProxySettings", "RemoteCluster"];

/// Whether `text` is the name of a namespace.
#[must_use]
pub fn is_namespace(text: &str) -> bool {
    !text.is_empty() && (NAMESPACE.accepts)(text)
}

/// Gives `namespace` to each document of `source` that has none. A file with syntax errors stays
/// as it is, so that its reader reports them.
pub fn set_default_namespace(source: &mut SourceText, namespace: &str) {
    if namespace == "default" {
        return;
    }
    let parsed = yaml::documents(&source.text);
    if !parsed.errors.is_empty() {
        return;
    }
    let mut json = PlacedJson { text: String::new(), at: Mark { line: 1, column: 1 } };
    let mut is_changed = false;
    let documents = parsed.whole.iter().filter(|it| !matches!(it.value, Value::Null));
    for document in documents.flat_map(members).map(canonical) {
        let mut document = document.into_owned();
        is_changed |= add_namespace(&mut document, namespace).is_some();
        json.node(&document);
    }
    if is_changed {
        source.text = json.text;
    }
}

/// Returns `None` if the document stays as it is.
fn add_namespace(document: &mut Node, namespace: &str) -> Option<()> {
    let own = document.get("metadata")?.get("namespace");
    if own.is_some_and(|own| own.text() != Some(""))
        || CLUSTER_KINDS.contains(&document.get("kind")?.text()?)
    {
        return None;
    }
    let Value::Map(fields) = &mut document.value else { return None };
    let metadata = &mut fields.iter_mut().find(|it| it.key == "metadata")?.value;
    let (at, Value::Map(entries)) = (metadata.at, &mut metadata.value) else { return None };
    entries.retain(|entry| entry.key != "namespace");
    let value = Node { at, value: Value::Text(namespace.into()) };
    entries.push(Entry { key: "namespace".into(), at, value });
    Some(())
}

/// JSON whose values begin at their source positions, or as soon after them as possible.
struct PlacedJson {
    text: String,
    at: Mark,
}

impl PlacedJson {
    fn node(&mut self, node: &Node) {
        self.advance_to(node.at);
        match &node.value {
            Value::Null => self.push("null"),
            Value::Bool(value) => self.push(&value.to_string()),
            Value::Number(text) if text.parse::<serde_json::Number>().is_ok() => self.push(text),
            // Numbers that JSON cannot express are stored as strings, too.
            Value::Number(text) | Value::Text(text) => self.string(text),
            Value::List(items) => {
                self.push("[");
                for (index, item) in items.iter().enumerate() {
                    self.push(if index == 0 { "" } else { "," });
                    self.node(item);
                }
                self.push("]");
            }
            Value::Map(entries) => {
                self.push("{");
                for (index, entry) in entries.iter().enumerate() {
                    self.push(if index == 0 { "" } else { "," });
                    self.advance_to(entry.at);
                    self.string(&entry.key);
                    self.push(":");
                    self.node(&entry.value);
                }
                self.push("}");
            }
        }
    }

    fn advance_to(&mut self, target: Mark) {
        while self.at.line < target.line {
            self.text.push('\n');
            self.at = Mark { line: self.at.line + 1, column: 1 };
        }
        while self.at < target {
            self.push(" ");
        }
    }

    fn string(&mut self, text: &str) {
        self.push(&escaped(serde_json::Value::from(text).to_string()));
    }

    fn push(&mut self, token: &str) {
        self.text += token;
        self.at.column += token.chars().count() as u32;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::{Documents, KINDS, document_keys};

    fn in_ops(text: &str) -> SourceText {
        let mut source = SourceText { name: "a.yaml".into(), text: text.into() };
        set_default_namespace(&mut source, "ops");
        source
    }

    #[test]
    fn only_documents_without_a_namespace_get_it() {
        let source = in_ops(
            "# pools\nkind: JobPool\nmetadata:\n  name: a\n---\n---\n\
             kind: JobPool\nmetadata: {name: b, namespace: shop}\n---\n\
             kind: List\nitems: [{kind: JobPool, metadata: {name: c, namespace: ''}}]\n---\n\
             kind: Keyspace\nmetadata: {name: default}\n",
        );
        let keys = document_keys(&[source]);
        let keys: Vec<_> = keys.iter().rev().map(ToString::to_string).collect();
        assert_eq!(keys, ["JobPool ops/a", "JobPool shop/b", "JobPool ops/c", "Keyspace default"]);
    }

    #[test]
    fn nothing_else_of_a_document_changes() {
        for kind in KINDS {
            let stored = |text: &str| {
                let document = Documents::default().read_to_store("a.yaml", text).remove(0);
                let mut json: serde_json::Value = serde_json::from_str(&document.text).unwrap();
                json["metadata"].as_object_mut().unwrap().remove("namespace");
                json
            };
            assert_eq!(stored(&in_ops(kind.example).text), stored(kind.example), "{}", kind.name);
        }
    }

    #[test]
    fn errors_keep_their_lines() {
        let pool = "apiVersion: corelane.dev/v1\nkind: JobPool\nmetadata:\n  name: a\nspec:\n";
        let lines = |text: &str| {
            let mut documents = Documents::default();
            documents.read("a.yaml", &in_ops(text).text);
            let errors = documents.errors.iter().map(ToString::to_string);
            errors.map(|it| it.split(':').nth(1).unwrap().to_owned()).collect::<Vec<_>>()
        };
        assert_eq!(lines(&format!("{pool}  # none\n  slots: many\n")), ["7"]);
        let broken = format!("{pool}  slots: [\n");
        assert_eq!(in_ops(&broken).text, broken);
    }
}
