//! Documents for display, with their secrets masked. They are never parsed back into a
//! configuration.

use std::borrow::Cow;
use std::sync::Arc;

use serde_json::{Map, Value as Json};

use super::SourceLocation;
use super::canonical::canonical;
use super::secrets::{is_job_secret, is_secret, mask_url};
use super::stored::node;
use super::tree::{Node, Value};
use crate::light_member::TokenParts;
use crate::resources::Key;
use crate::schedule::Variables;

/// Placeholder for a secret.
pub(crate) const MASK: &str = "***";

/// Placeholder for the old value of a changed secret in a diff, as in kubectl.
const MASK_BEFORE: &str = "*** (before)";
const MASK_AFTER: &str = "*** (after)";

/// An annotation in which kubectl keeps a second copy of the document, secrets included.
const KUBECTL_COPY: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// A masked document with its source location.
#[derive(Clone, Debug)]
pub struct ListedDocument {
    /// Location of the document's first line.
    pub source: SourceLocation,
    /// The document as JSON text, which takes a fraction of the memory of a tree.
    text: Arc<str>,
}

impl ListedDocument {
    pub(super) fn new(source: SourceLocation, document: &Node) -> Self {
        let mut json = json(document);
        mask_document(&mut json);
        Self { source, text: json.to_string().into() }
    }

    /// Creates the listing of a stored document, which has no line numbers.
    pub fn stored(key: &Key, text: &str) -> Self {
        let source = SourceLocation { file: key.to_string().into(), line: 0, column: 0 };
        let document = node(serde_json::from_str(text).unwrap_or_default());
        Self::new(source, &canonical(Cow::Owned(document)))
    }

    /// The document's kind, namespace and name. Much faster than parsing the whole document with
    /// [`Self::document`].
    pub fn key(&self) -> Option<Key> {
        #[derive(serde::Deserialize)]
        struct Head {
            kind: String,
            metadata: Metadata,
        }
        #[derive(serde::Deserialize)]
        struct Metadata {
            namespace: Option<String>,
            name: String,
        }
        let Head { kind, metadata } = serde_json::from_str(&self.text).ok()?;
        let namespace = metadata.namespace.filter(|namespace| !namespace.is_empty());
        Some(Key {
            kind,
            namespace: namespace.unwrap_or_else(|| "default".into()),
            name: metadata.name,
        })
    }

    /// The document without its secrets.
    #[must_use]
    pub fn document(&self) -> Json {
        serde_json::from_str(&self.text).unwrap_or_default() // it was written as JSON
    }
}

/// The value of a header or parameter, or the mask if its name denotes a secret.
pub fn masked<'a>(name: &str, value: &'a str) -> &'a str {
    if is_secret(name) { MASK } else { value }
}

/// Masks the secrets among a job's parameters or output values.
pub fn masked_variables(variables: &Variables) -> Variables {
    let mask_secret = |(name, value): (&String, &String)| {
        (name.clone(), if is_job_secret(name) { MASK.into() } else { mask_url(value) })
    };
    variables.iter().map(mask_secret).collect()
}

/// Replaces each secret in a document with [`MASK`].
pub fn mask_document(document: &mut Json) {
    if document["kind"] == "Secret" {
        for field in ["data", "stringData"] {
            if let Some(Json::Object(entries)) = document.get_mut(field) {
                entries.values_mut().for_each(|value| *value = MASK.into());
            }
        }
    }
    if document["kind"] == "RemoteCluster"
        && let Some(Json::String(token)) = document.pointer_mut("/spec/token")
        // A damaged token may still have its signature.
        && TokenParts::decode(token).is_none_or(|token| !token.claims.rights.is_empty())
    {
        *token = MASK.into();
    }
    // In these objects the names are keys, not `name` fields.
    for fields in ["/spec/command/env", "/spec/http/headers", "/spec/parameters"] {
        if let Some(Json::Object(entries)) = document.pointer_mut(fields) {
            for (name, value) in entries {
                if is_job_secret(name) {
                    *value = MASK.into();
                } else if let Json::String(text) = value {
                    *text = mask_url(text);
                }
            }
        }
    }
    if let Some(Json::String(url)) = document.pointer_mut("/spec/http/url") {
        *url = mask_url(url);
    }
    if let Some(Json::Array(webhooks)) = document.pointer_mut("/spec/notify") {
        for url in webhooks.iter_mut().filter_map(|webhook| webhook.get_mut("url")) {
            *url = url.as_str().map_or(Json::Null, |text| mask_url(text).into());
        }
    }
    if let Some(annotations) = document.pointer_mut("/metadata/annotations")
        && let Some(copy) = annotations.get_mut(KUBECTL_COPY)
    {
        *copy = MASK.into();
    }
    mask_fields(document);
}

/// Masks both versions of a changed document, marking the secrets that differ. A missing version is
/// null.
pub fn mask_change(before: &mut Json, after: &mut Json) {
    let secrets = [before.clone(), after.clone()];
    mask_document(before);
    mask_document(after);
    mark_changed((&secrets[0], before), (&secrets[1], after));
}

fn mark_changed((secret, before): (&Json, &mut Json), (new, after): (&Json, &mut Json)) {
    match (before, after) {
        (Json::String(before), Json::String(after))
            if before == after && before.contains(MASK) && secret != new =>
        {
            (*before, *after) =
                (before.replace(MASK, MASK_BEFORE), after.replace(MASK, MASK_AFTER));
        }
        (Json::Object(before), Json::Object(after)) => {
            for (key, before) in before {
                if let Some(after) = after.get_mut(key) {
                    mark_changed((&secret[key], before), (&new[key], after));
                }
            }
        }
        (Json::Array(before), Json::Array(after)) => {
            for (n, before) in before.iter_mut().enumerate() {
                // Match by name, since insertions shift positions.
                let name = before.get("name").cloned();
                let is_it = |it: &Json| name.is_some() && it.get("name") == name.as_ref();
                let at = after.iter().position(is_it).unwrap_or(n);
                if let Some(after) = after.get_mut(at) {
                    mark_changed((&secret[n], before), (&new[at], after));
                }
            }
        }
        _ => {}
    }
}

/// Whether a JSON text contains a placeholder instead of a secret.
pub(crate) fn has_mask(json: &str) -> bool {
    // As a whole value, or within a URL.
    let places = [('"', '"'), (':', '@'), ('=', '&'), ('=', '#'), ('=', '"')];
    let is_placed = |mask: &&str| {
        places.iter().any(|(left, right)| json.contains(&format!("{left}{mask}{right}")))
    };
    json.contains(MASK) && [MASK, MASK_BEFORE, MASK_AFTER].iter().any(is_placed)
}

/// Masks each `value` whose sibling `name` denotes a secret, as in header lists.
fn mask_fields(json: &mut Json) {
    match json {
        Json::Array(items) => items.iter_mut().for_each(mask_fields),
        Json::Object(entries) => {
            if entries.get("name").and_then(Json::as_str).is_some_and(is_secret)
                && let Some(value) = entries.get_mut("value")
            {
                *value = MASK.into();
            }
            entries.values_mut().for_each(mask_fields);
        }
        _ => {}
    }
}

/// Unvalidated documents of a YAML text, for importing foreign kinds.
pub struct PlainDocuments {
    /// The documents without syntax errors.
    pub whole: Vec<Json>,
    /// Syntax errors, each with its line.
    pub errors: Vec<String>,
    /// Whether any document has a `kind`. It tells manifests from text in other formats, such as
    /// crontabs, which can partly parse as YAML.
    pub have_kinds: bool,
}

/// Parses a text into JSON documents, flattening lists.
pub fn plain_documents(text: &str) -> PlainDocuments {
    plain(&super::yaml::documents(text))
}

/// Like [`plain_documents`], but booleans and numbers are strings with their spelling.
pub fn text_documents(text: &str) -> PlainDocuments {
    plain(&super::yaml::untyped_documents(text))
}

fn plain(documents: &super::yaml::Documents) -> PlainDocuments {
    let mut all = documents.whole.iter().chain(&documents.broken);
    let have_kinds = all.any(|document| document.get("kind").is_some());
    let errors = documents.errors.iter().map(|it| format!("line {}: {}", it.at.line, it.text));
    let items = documents.whole.iter().map(json).flat_map(|document| match document {
        Json::Object(mut list) if list.get("items").is_some_and(Json::is_array) => {
            match list.remove("items") {
                Some(Json::Array(items)) => items,
                _ => Vec::new(),
            }
        }
        document => vec![document],
    });
    PlainDocuments { whole: items.collect(), errors: errors.collect(), have_kinds }
}

fn json(node: &Node) -> Json {
    match &node.value {
        Value::Null => Json::Null,
        Value::Bool(value) => Json::Bool(*value),
        // YAML numbers that JSON cannot express become strings; no field accepts them.
        Value::Number(text) => {
            serde_json::from_str(text).map_or_else(|_| text.clone().into(), Json::Number)
        }
        Value::Text(text) => Json::String(text.clone()),
        Value::List(items) => Json::Array(items.iter().map(json).collect()),
        Value::Map(entries) => {
            let pairs = entries.iter().map(|entry| (entry.key.clone(), json(&entry.value)));
            Json::Object(pairs.collect::<Map<_, _>>())
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::resources::yaml;

    #[track_caller]
    fn check(text: &str, expect: &str) {
        let documents = yaml::documents(text).whole;
        let at = SourceLocation { file: Arc::from("a.yaml"), line: 1, column: 1 };
        let listed = ListedDocument::new(at, documents.first().expect("a document"));
        assert_eq!(listed.document().to_string(), expect);
    }

    #[test]
    fn different_secrets_stay_distinguishable() {
        let secret = |one: &str, two: &str| serde_json::json!({"kind": "Secret", "data": {"one": one, "two": two}});
        let (mut before, mut after) = (secret("a", "b"), secret("a", "c"));
        mask_change(&mut before, &mut after);
        assert_eq!([before, after], [secret("***", MASK_BEFORE), secret("***", MASK_AFTER)]);
        let header = |name: &str, value: &str| serde_json::json!({"name": name, "value": value});
        let (mut before, mut after) = (
            serde_json::json!([header("x-token", "a"), header("cookie", "b")]),
            serde_json::json!([
                header("x-other", "c"),
                header("x-token", "a"),
                header("cookie", "d")
            ]),
        );
        mask_change(&mut before, &mut after);
        assert_eq!(
            before,
            serde_json::json!([header("x-token", "***"), header("cookie", MASK_BEFORE)])
        );
        assert_eq!(after[2], header("cookie", MASK_AFTER));
        let (mut none, mut new) = (Json::Null, secret("a", "b"));
        mask_change(&mut none, &mut new);
        assert_eq!((none, new), (Json::Null, secret("***", "***")));
    }

    #[test]
    fn secrets_are_masked() {
        check("kind: Secret\ndata: {key: c2VjcmV0}", r#"{"data":{"key":"***"},"kind":"Secret"}"#);
        check(
            "headers: [{name: Authorization, value: Basic x}, {name: a, value: b}]",
            r#"{"headers":[{"name":"Authorization","value":"***"},{"name":"a","value":"b"}]}"#,
        );
        check(
            "spec: {http: {headers: {Authorization: x, a: b}}, command: {env: {DB_PASSWORD: x}}}",
            r#"{"spec":{"command":{"env":{"DB_PASSWORD":"***"}},"http":{"headers":{"Authorization":"***","a":"b"}}}}"#,
        );
        let copy = format!("metadata: {{annotations: {{{KUBECTL_COPY}: 'data'}}}}");
        check(&copy, &format!(r#"{{"metadata":{{"annotations":{{"{KUBECTL_COPY}":"***"}}}}}}"#));
        check("{a: 1, b: [0x1, true, null]}", r#"{"a":1,"b":["0x1",true,null]}"#);
    }
}
