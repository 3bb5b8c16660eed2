//! References to Secrets in a ScheduledJob.

use super::ModelReader;
use super::scheduled_job::RESERVED;
use crate::resources::tree::Node;
use crate::schedule::{EnvSource, SecretKeyRef, SecretValue};

fn text(node: &Node, field: &str) -> Option<String> {
    node.get(field)?.text().map(str::to_owned)
}

/// Reads the field `secretKeyRef` of `parent`.
pub(super) fn secret_key(parent: &Node) -> Option<SecretKeyRef> {
    let reference = parent.get("secretKeyRef")?;
    Some(SecretKeyRef { name: text(reference, "name")?, key: text(reference, "key")? })
}

fn secret_value(entry: &Node) -> Option<SecretValue> {
    Some(SecretValue { name: text(entry, "name")?, source: secret_key(entry)? })
}

/// Reads `command.envFrom`.
pub(super) fn env_from(command: &Node, reader: &mut ModelReader<'_>) -> Vec<EnvSource> {
    let entries = command.get("envFrom").map_or(&[][..], Node::items).iter().enumerate();
    entries.filter_map(|(index, entry)| env_source(index, entry, reader)).collect()
}

fn env_source(index: usize, entry: &Node, reader: &mut ModelReader<'_>) -> Option<EnvSource> {
    let mut reject = |reason: &str| {
        reader.error(entry.at, format!("spec.command.envFrom[{index}]: {reason}"));
        None
    };
    let name = text(entry, "name").or_else(|| text(entry, "prefix")).unwrap_or_default();
    if name.contains(['=', '\0']) {
        return reject(&format!("'{}' cannot be in an environment", name.escape_debug()));
    }
    if name.starts_with("CORELANE_") {
        return reject("names with CORELANE_ are the node's own");
    }
    match ["secretRef", "prefix", "secretKeyRef", "name"].map(|field| entry.get(field)) {
        [Some(secret), _, None, None] => {
            Some(EnvSource::Secret { name: text(secret, "name")?, prefix: name })
        }
        [None, None, Some(_), Some(_)] => secret_value(entry).map(EnvSource::Key),
        _ => reject("expected either secretRef, or name with secretKeyRef"),
    }
}

/// Reads `headersFrom` of `parent`, which is the field `path` of the document.
pub(super) fn headers_from(
    parent: &Node,
    path: &str,
    reader: &mut ModelReader<'_>,
) -> Vec<SecretValue> {
    let entries = parent.get("headersFrom").map_or(&[][..], Node::items).iter().enumerate();
    let header = |(index, entry): (usize, &Node)| {
        let header = secret_value(entry)?;
        if RESERVED.iter().any(|own| header.name.eq_ignore_ascii_case(own)) {
            let name = &header.name;
            let text = format!("{path}.headersFrom[{index}]: the node sends its own {name}");
            reader.error(entry.at, text);
        }
        Some(header)
    };
    entries.filter_map(header).collect()
}
