//! Converts the domain files of Envoy's rate limit service to RateLimitPolicies for `--rls`.
//!
//! That service walks down its tree, prefers a descriptor with the entry's value to one without, and
//! never turns back. Each limit therefore lists the values of its siblings as exceptions. That also
//! covers `unlimited`, and descriptors without a `rate_limit`.

use std::collections::HashSet;
use std::path::PathBuf;

use serde_json::Value;

use crate::yaml::{list, map, quoted, texts};
use crate::{Conversion, ConvertError};

const MAX_NAME_BYTES: usize = 63;
/// The highest `rate` of a limit.
const MAX_RATE: u64 = 4_294_967_294;
/// The rate from which a limit may be a budget that each request charges with many hits.
const MIN_BUDGET: u64 = 100;
const OVERDRAFT_HINT: &str = "if Envoy charges a limit with hits_addend after the response, add \
    `overdraft: true` to it; otherwise a charge that exceeds the remainder is not counted";
/// Fields that only name the service's own metrics.
const METRIC_FIELDS: [&str; 2] = ["detailed_metric", "value_to_metric"];
/// The periods of the units. That service's months and years have fixed lengths.
const UNITS: [(&str, &str); 7] = [
    ("second", "1s"),
    ("minute", "1m"),
    ("hour", "1h"),
    ("day", "24h"),
    ("week", "7d"),
    ("month", "30d"),
    ("year", "365d"),
];

/// Why a file of Envoy's rate limit service gives no documents.
#[derive(Debug, thiserror::Error)]
pub enum RatelimitError {
    /// The file is no valid YAML.
    #[error("{0}")]
    Syntax(String),
    /// A field is missing or has a wrong value.
    #[error("{path}: expected {expected}")]
    Invalid {
        /// The file, and the field's place in its document.
        path: String,
        /// A description of the valid values.
        expected: &'static str,
    },
    /// No descriptor has a rate.
    #[error("there is no limit to convert")]
    NoLimit,
}

fn invalid(path: String, expected: &'static str) -> RatelimitError {
    RatelimitError::Invalid { path, expected }
}

/// An item of `descriptors`.
struct Child<'a> {
    /// The file and the item's place in it, with a dot at the end.
    path: String,
    descriptor: &'a Value,
}

/// The `descriptors` of the object at `path`.
fn children_of<'a>(path: &str, parent: &'a Value) -> Result<Vec<Child<'a>>, RatelimitError> {
    let child =
        |(index, descriptor)| Child { path: format!("{path}descriptors[{index}]."), descriptor };

    match &parent["descriptors"] {
        Value::Null => Ok(Vec::new()),
        Value::Array(children) => Ok(children.iter().enumerate().map(child).collect()),
        _ => Err(invalid(format!("{path}descriptors"), "a list")),
    }
}

/// One descriptor on the way from a domain to a limit.
struct Entry {
    key: String,
    value: Option<String>,
    except: Vec<String>,
}

/// The limits of one domain, each as YAML.
#[derive(Default)]
struct Domain {
    name: String,
    enforced: Vec<String>,
    shadowed: Vec<String>,
}

#[derive(Default)]
struct Converter {
    domain: Domain,
    /// The descriptors above the current one, and that one.
    entries: Vec<Entry>,
    documents: Vec<String>,
    /// The parts that change behaviour and are not converted.
    unconverted: Vec<String>,
    /// Adjustments that still count as converted.
    notes: Vec<String>,
    may_have_budget: bool,
}

/// Converts the files, and prints everything that was not converted to standard error.
pub(super) fn run(files: &[PathBuf]) -> Result<Conversion, ConvertError> {
    let mut documents = Vec::new();
    for file in files {
        let path = format!("{}: ", file.display());
        let parsed = ::documents::resources::text_documents(&crate::read(file)?);
        if let Some(error) = parsed.errors.first() {
            return Err(RatelimitError::Syntax(format!("{path}{error}")).into());
        }
        documents.extend(parsed.whole.into_iter().map(|document| (path.clone(), document)));
    }

    let mut converter = Converter::default();
    let outcome = converter.convert_documents(&documents);
    for message in converter.notes.iter().chain(&converter.unconverted) {
        eprintln!("{message}");
    }
    outcome?;

    if converter.may_have_budget {
        eprintln!("note: {OVERDRAFT_HINT}");
    }
    Ok(Conversion {
        documents: converter.documents.join("---\n"),
        unconverted: converter.unconverted.len(),
    })
}

impl Converter {
    /// Converts documents, each after the name of its file. Those of one domain are merged, as with
    /// that service's `MERGE_DOMAIN_CONFIG`.
    fn convert_documents(&mut self, documents: &[(String, Value)]) -> Result<(), RatelimitError> {
        let mut domains: Vec<(String, Vec<Child<'_>>)> = Vec::new();
        for (path, document) in documents {
            let name = scalar(&document["domain"], format!("{path}domain"))?;
            let name =
                name.ok_or_else(|| invalid(format!("{path}domain"), "the name of a domain"))?;
            self.report_others(path, document, &["domain", "descriptors"]);

            let children = children_of(path, document)?;
            match domains.iter_mut().find(|(known, _)| *known == name) {
                Some((_, earlier)) => earlier.extend(children),
                None => domains.push((name, children)),
            }
        }

        for (name, children) in domains {
            self.domain = Domain { name, ..Domain::default() };
            self.convert_children(&children)?;
            self.write_policies();
        }

        if self.documents.is_empty() { Err(RatelimitError::NoLimit) } else { Ok(()) }
    }

    fn convert_children(&mut self, children: &[Child<'_>]) -> Result<(), RatelimitError> {
        let mut pairs = Vec::new();
        let mut seen = HashSet::new();
        for Child { path, descriptor } in children {
            let key_path = format!("{path}key");
            let key = scalar(&descriptor["key"], key_path.clone())?;
            let key = key.ok_or_else(|| invalid(key_path.clone(), "a key"))?;
            let value = scalar(&descriptor["value"], format!("{path}value"))?;

            if !seen.insert((key.clone(), value.clone())) {
                return Err(invalid(key_path, "a key and value that no earlier descriptor has"));
            }
            pairs.push((key, value));
        }

        for (Child { path, descriptor }, (key, value)) in children.iter().zip(&pairs) {
            if value.as_deref().is_some_and(is_wildcard) {
                self.unconverted.push(format!(
                    "{path}value: a wildcard is not converted, nor are the descriptors below it"
                ));
                continue;
            }

            let except = match value {
                Some(_) => Vec::new(),
                None => (pairs.iter().filter(|(other, _)| other == key))
                    .filter_map(|(_, value)| value.clone().filter(|it| !is_wildcard(it)))
                    .collect(),
            };
            self.entries.push(Entry { key: key.clone(), value: value.clone(), except });
            self.convert_descriptor(path, descriptor)?;
            self.entries.pop();
        }
        Ok(())
    }

    fn convert_descriptor(&mut self, path: &str, descriptor: &Value) -> Result<(), RatelimitError> {
        let known = ["key", "value", "rate_limit", "shadow_mode", "descriptors"];
        self.report_others(path, descriptor, &[&known[..], &METRIC_FIELDS].concat());

        let is_shadowed = flag(descriptor, path, "shadow_mode")?;
        if let Some(limit) = self.limit(&format!("{path}rate_limit."), &descriptor["rate_limit"])? {
            let Domain { enforced, shadowed, .. } = &mut self.domain;
            if is_shadowed { shadowed.push(limit) } else { enforced.push(limit) }
        }

        self.convert_children(&children_of(path, descriptor)?)
    }

    /// The limit for the `rate_limit` of the current descriptor; `None` if it is unlimited.
    fn limit(&mut self, path: &str, rate_limit: &Value) -> Result<Option<String>, RatelimitError> {
        self.report_others(path, rate_limit, &["unit", "requests_per_unit", "unlimited", "name"]);
        if rate_limit.is_null() || flag(rate_limit, path, "unlimited")? {
            return Ok(None);
        }

        let unit = rate_limit["unit"].as_str().unwrap_or_default();
        let Some((_, period)) = UNITS.iter().find(|(name, _)| name.eq_ignore_ascii_case(unit))
        else {
            let expected = "second, minute, hour, day, week, month or year";
            return Err(invalid(format!("{path}unit"), expected));
        };
        let rate = match &rate_limit["requests_per_unit"] {
            Value::Null => Some(0),
            number => number.as_str().and_then(|text| text.parse().ok()),
        };
        let rate =
            rate.ok_or_else(|| invalid(format!("{path}requests_per_unit"), "a whole number"))?;
        if rate > MAX_RATE {
            self.notes.push(format!("{path}requests_per_unit: lowered to the maximum, {MAX_RATE}"));
        }
        let rate = rate.min(MAX_RATE);
        self.may_have_budget |= rate >= MIN_BUDGET;

        let entry = |entry: &Entry| {
            map([
                ("key", Some(quoted(&entry.key))),
                ("value", entry.value.as_deref().map(quoted)),
                ("except", texts(&entry.except)),
            ])
        };
        let descriptor = map([
            ("domain", Some(quoted(&self.domain.name))),
            ("entries", Some(list(self.entries.iter().map(entry)))),
        ]);

        Ok(Some(format!(
            "  - name: {}\n    algorithm: fixedWindow\n    rate: {rate}\n    period: {period}\n    \
             scope: cluster\n    descriptor: {descriptor}\n",
            quoted(&self.limit_name())
        )))
    }

    /// Buckets are saved under this name, so it depends only on the descriptor's own path.
    fn limit_name(&self) -> String {
        let mut parts = vec![Some(&*self.domain.name)];
        parts.extend(self.entries.iter().flat_map(|it| [Some(&*it.key), it.value.as_deref()]));

        let readable = parts.iter().flatten().copied().collect::<Vec<_>>().join(".");
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
        unique_name(&readable, is_allowed, &format!("{parts:?}"))
    }

    fn write_policies(&mut self) {
        let Domain { name, enforced, shadowed } = std::mem::take(&mut self.domain);
        let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
        let policy_name = |prefix: &str| {
            unique_name(&format!("{prefix}-{}", name.to_lowercase()), is_allowed, &name)
        };

        // A policy needs a limit, so an empty one cannot replace that of an earlier conversion.
        let hint = if enforced.is_empty() || shadowed.is_empty() {
            let omitted = policy_name(if enforced.is_empty() { "ratelimit" } else { "shadow" });
            format!("# If an earlier conversion has made the policy {omitted}, delete it first.\n")
        } else {
            String::new()
        };

        for (limits, prefix, dry_run) in
            [(enforced, "ratelimit", ""), (shadowed, "shadow", "  dryRun: true\n")]
        {
            if limits.is_empty() {
                continue;
            }

            let name = policy_name(prefix);
            self.documents.push(format!(
                "apiVersion: corelane.dev/v1\nkind: RateLimitPolicy\nmetadata: {{name: {name}}}\n\
                 {hint}spec:\n{dry_run}  limits:\n{}",
                limits.concat()
            ));
        }
    }

    /// Reports the fields of the object at `path` that are set, and are not among `known`.
    fn report_others(&mut self, path: &str, object: &Value, known: &[&str]) {
        for (field, value) in object.as_object().into_iter().flatten() {
            let is_unset =
                boolean(value) == Some(false) || value.as_array().is_some_and(Vec::is_empty);
            if !known.contains(&field.as_str()) && !is_unset {
                self.unconverted.push(format!("{path}{}: not converted", field.escape_debug()));
            }
        }
    }
}

fn is_wildcard(value: &str) -> bool {
    value.contains('*')
}

/// The text of a key or value; `None` if it is missing or empty.
fn scalar(value: &Value, path: String) -> Result<Option<String>, RatelimitError> {
    match value {
        Value::Null => Ok(None),
        Value::String(text) => Ok(Some(text.clone()).filter(|text| !text.is_empty())),
        _ => Err(invalid(path, "a text; put it in quotes")),
    }
}

/// A boolean of YAML 1.1, which that service reads. A missing one is false.
fn boolean(value: &Value) -> Option<bool> {
    if value.is_null() {
        return Some(false);
    }

    match &*value.as_str()?.to_ascii_lowercase() {
        "true" | "yes" | "y" | "on" => Some(true),
        "false" | "no" | "n" | "off" => Some(false),
        _ => None,
    }
}

fn flag(object: &Value, path: &str, field: &str) -> Result<bool, RatelimitError> {
    boolean(&object[field]).ok_or_else(|| invalid(format!("{path}{field}"), "true or false"))
}

/// Shortens `readable` to a valid name, which ends with the FNV-1a hash of `identity`.
fn unique_name(readable: &str, is_allowed: impl Fn(char) -> bool, identity: &str) -> String {
    let hash = (identity.bytes())
        .fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    let suffix = format!("-{hash:08x}");

    let start = readable.chars().map(|c| if is_allowed(c) { c } else { '-' });
    start.take(MAX_NAME_BYTES - suffix.len()).chain(suffix.chars()).collect()
}
