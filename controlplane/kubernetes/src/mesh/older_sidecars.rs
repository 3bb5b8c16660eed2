//! Downgrades the configuration of Services for older sidecars, which predate pod-to-pod mutual
//! TLS.
//!
//! A sidecar rejects its whole configuration if one document has a field that it does not know.
//! These sidecars therefore get routes as the control plane of their own release would have sent
//! them.

use std::sync::Arc;

use controlplane::cluster::features::exceeds_level;
use controlplane::mesh::{ServiceView, ViewDocument};
use serde_json::{Value, json};

use crate::objects::{items, text};

/// The feature level (compatibility version) of sidecars that predate pod-to-pod mutual TLS.
const LEVEL: u32 = 2;

pub(super) fn service_view(view: &ServiceView) -> ServiceView {
    let documents = Arc::new(view.documents.iter().filter_map(downgrade).collect());
    ServiceView { documents, ..view.clone() }
}

/// Converts a document for older sidecars. Rules with an HTTPFilter respond with 500 instead.
/// Returns `None` if the document has any other newer field.
fn downgrade(document: &ViewDocument) -> Option<ViewDocument> {
    let mut parsed: Value = serde_json::from_str(&document.text).ok()?;
    if !exceeds_level(&document.key.kind, &parsed, LEVEL) {
        return Some(document.clone());
    }
    for rule in parsed.pointer_mut("/spec/rules")?.as_array_mut()? {
        if has_extension(rule) {
            (rule["filters"], rule["backendRefs"]) = (json!([]), json!([]));
        }
    }
    let is_readable = !exceeds_level(&document.key.kind, &parsed, LEVEL);
    is_readable.then(|| ViewDocument { text: parsed.to_string().into(), ..document.clone() })
}

fn has_extension(rule: &Value) -> bool {
    let of_backends = items(&rule["backendRefs"]).flat_map(|it| items(&it["filters"]));
    items(&rule["filters"]).chain(of_backends).any(|it| text(&it["type"]) == "ExtensionRef")
}
