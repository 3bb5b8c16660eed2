//! Finds the feature level that a document needs, from the `since` marks in its schema.
//!
//! An older node rejects a document with a kind, field or value that it does not know. A cluster
//! therefore accepts a document only once all nodes have the level of its newest part.

#[cfg(test)]
mod tests;

use std::fmt;

use serde_json::Value;

use super::kinds;
use super::schema::{Field, NewerValue, items};

/// The feature level of this release. Each release with new features raises it by one. Releases
/// that predate feature levels count as 0.
pub const LEVEL: u32 = 8;

/// The level that has added authentication, and limits that depend on the request.
const IDENTITY_LEVEL: u32 = 4;

/// A part of a document that needs a feature level. It is displayed for error messages.
#[derive(Clone, Debug)]
pub struct Requirement {
    /// The level of the first release that supports the part.
    pub level: u32,
    kind: &'static str,
    /// The names of the fields that lead to the part; empty for the kind itself.
    path: Vec<&'static str>,
    value: Option<&'static NewerValue>,
}

impl fmt::Display for Requirement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.value {
            Some(NewerValue { name, has_form: None, .. }) => write!(f, "'{name}' in ")?,
            Some(NewerValue { name, .. }) => write!(f, "{name} in ")?,
            None => {}
        }
        if !self.path.is_empty() {
            write!(f, "{} of ", self.path.join("."))?;
        }
        write!(f, "the kind {}", self.kind)
    }
}

/// The newest part of a document, which is given as canonical JSON. `None` if every release accepts
/// the document.
#[must_use]
pub fn newest_part(kind: &str, document: &Value) -> Option<Requirement> {
    requirements(kind, document).into_iter().max_by_key(|it| it.level)
}

/// Whether a policy, as canonical JSON, is an AuthPolicy, or uses consumers, JWT claims,
/// request-dependent rate limits, or a Gateway as its target.
#[must_use]
pub fn has_identity_fields(policy: &Value) -> bool {
    let kind = policy["kind"].as_str().unwrap_or_default();
    requirements(kind, policy).iter().any(|it| it.level == IDENTITY_LEVEL)
}

/// The first part of a document for each level above 0 that it uses.
fn requirements(kind: &str, document: &Value) -> Vec<Requirement> {
    let Some(kind) = kinds::kind(kind) else { return Vec::new() };
    let mut search = Search { kind: kind.name, path: Vec::new(), found: Vec::new() };

    search.add(kind.since, None);
    search.visit(kind.fields, document);
    search.found
}

struct Search {
    kind: &'static str,
    path: Vec<&'static str>,
    found: Vec<Requirement>,
}

impl Search {
    fn visit(&mut self, fields: &'static [Field], object: &Value) {
        let members = object.as_object().into_iter().flatten();

        for (name, content) in members.filter(|(_, content)| !content.is_null()) {
            let Some(field) = fields.iter().find(|field| field.name == name) else { continue };
            self.path.push(field.name);

            self.add(field.since, None);
            for value in field.newer.iter().filter(|value| value.is_in(content)) {
                self.add(value.since, Some(value));
            }

            let children = field.field_type.fields();
            if !children.is_empty() {
                items(content).for_each(|item| self.visit(children, item));
            }
            self.path.pop();
        }
    }

    fn add(&mut self, level: u32, value: Option<&'static NewerValue>) {
        if level > 0 && self.found.iter().all(|it| it.level != level) {
            self.found.push(Requirement { level, kind: self.kind, path: self.path.clone(), value });
        }
    }
}
