//! Expands and validates lists of documents, as `kubectl get` prints them.

use std::borrow::Cow;

use super::check::FieldError;
use super::kinds::kind;
use super::tree::{Entry, Node, Value};
use crate::suggest::nearest;

/// The item kind of a list kind such as `ServiceList`; empty for `List`, whose items name their
/// own.
fn list_of(name: &str) -> Option<&str> {
    name.strip_suffix("List").filter(|of| of.is_empty() || kind(of).is_some())
}

/// Validates a list's own fields, but not its items.
pub(super) fn mistake(document: &Node, name: &str) -> Option<FieldError> {
    /// Fields of a list.
    const FIELDS: [&str; 4] = ["apiVersion", "kind", "metadata", "items"];
    if name == "list" {
        return Some(FieldError {
            at: document.at,
            text: "kind: unknown kind 'list'; did you mean List?".into(),
        });
    }
    list_of(name)?;
    if let Some(items) = document.get("items")
        && !matches!(items.value, Value::List(_))
    {
        let text = format!("items: expected a list of documents, not {}", items.described());
        return Some(FieldError { at: items.at, text });
    }
    let unknown = document.entries().iter().find(|entry| !FIELDS.contains(&&*entry.key))?;
    let suggestion = nearest(&unknown.key, FIELDS).unwrap_or("items");
    let text = format!("{}: unknown field of a {name}; did you mean {suggestion}?", unknown.key);
    Some(FieldError { at: unknown.at, text })
}

/// The items of a Kubernetes `List` document, or the document itself if it is not a list.
pub(super) fn members(document: &Node) -> Vec<Cow<'_, Node>> {
    let is_map = |node: &Node| matches!(node.value, Value::Map(_));
    if let [_, ..] = document.items()
        && document.items().iter().all(is_map)
    {
        return document.items().iter().flat_map(members).collect();
    }
    let name = document.get("kind").and_then(Node::text).unwrap_or_default();
    let Some(of) = list_of(name) else { return vec![Cow::Borrowed(document)] };
    if mistake(document, name).is_some() {
        return vec![Cow::Borrowed(document)];
    }
    let items = document.get("items").map_or(&[][..], Node::items);
    if !of.is_empty() {
        // The items of a ServiceList need not say that they are Services.
        return items.iter().map(|item| Cow::Owned(typed(item, of, document))).collect();
    }
    items.iter().flat_map(members).collect()
}

/// Adds the list's kind and version to an item that lacks them.
fn typed(item: &Node, kind: &str, list: &Node) -> Node {
    let mut item = item.clone();
    let version = list.get("apiVersion").and_then(Node::text).unwrap_or_default();
    for (key, text) in [("apiVersion", version), ("kind", kind)] {
        if item.get(key).is_some() {
            continue;
        }
        let at = item.at;
        if let Value::Map(entries) = &mut item.value {
            let value = Node { at, value: Value::Text(text.to_owned()) };
            entries.retain(|entry| entry.key != key);
            entries.push(Entry { key: key.into(), at, value });
        }
    }
    item
}
