//! Translates the directives of a snippet that set or remove headers.

use std::collections::BTreeMap;

use documents::nginx::{self, split_variable};
use documents::resources::formats::{HEADER, HEADER_VALUE};
use documents::resources::model::FRAMING_HEADERS;
use routing::config::template::Variable;
use serde_json::{Value, json};

use super::annotations::Annotations;
use super::rule::filter;
use super::snippets::{self, SNIPPETS};
use super::variables::variable;

/// The changes to the headers of an Ingress path.
#[derive(Default)]
pub(super) struct HeaderEdits {
    pub(super) request: Headers,
    response: Headers,
    /// Response headers that are sent beside those of the backend.
    added: Headers,
}

/// The name and value template of each header, by its lower-case name. An empty template removes
/// the header.
#[derive(Default)]
pub(super) struct Headers(BTreeMap<String, (String, String)>);

impl Headers {
    pub(super) fn set(&mut self, name: &str, template: &str) {
        self.0.insert(name.to_ascii_lowercase(), (name.into(), template.into()));
    }

    fn append(&mut self, name: &str, template: &str) {
        let earlier = self.0.get(&name.to_ascii_lowercase());
        let joined = earlier.map_or_else(|| template.into(), |(_, it)| format!("{it}, {template}"));
        self.set(name, &joined);
    }

    /// Splits the headers into the settings of a header modifier, and the templates that need a
    /// HeaderTemplate filter.
    fn split(self) -> (Option<Value>, Vec<Value>) {
        let (mut set, mut remove, mut templates) = (Vec::new(), Vec::new(), Vec::new());
        for (lower, (name, value)) in self.0 {
            if value.is_empty() {
                remove.push(name);
            } else if value.contains('$') || lower == "host" {
                templates.push(json!({"name": name, "value": value}));
            } else {
                set.push(json!({"name": name, "value": value}));
            }
        }
        let has_changes = !set.is_empty() || !remove.is_empty();
        (has_changes.then(|| json!({"set": set, "remove": remove})), templates)
    }
}

impl HeaderEdits {
    pub(super) fn into_filters(self) -> Vec<Value> {
        let ((request, request_templates), (response, response_templates)) =
            (self.request.split(), self.response.split());
        let added = self.added.0.into_values().filter(|(_, value)| !value.is_empty());
        let added = added.map(|(name, value)| json!({"name": name, "value": value})).collect();
        let lists = [
            ("request", request_templates),
            ("response", response_templates),
            ("addResponse", added),
        ];
        let templates: serde_json::Map<_, _> = (lists.into_iter())
            .filter(|(_, list)| !list.is_empty())
            .map(|(field, list)| (field.to_owned(), Value::from(list)))
            .collect();
        let filters = [
            request.map(|it| filter("RequestHeaderModifier", "requestHeaderModifier", it)),
            response.map(|it| filter("ResponseHeaderModifier", "responseHeaderModifier", it)),
            (!templates.is_empty())
                .then(|| filter("HeaderTemplate", "headerTemplate", templates.into())),
        ];
        filters.into_iter().flatten().collect()
    }

    /// Applies a statement of the snippet `annotation`. `None` unless it is served as written.
    fn apply(&mut self, annotation: &str, statement: &str) -> Option<()> {
        let words: Vec<_> = nginx::words(statement).into_iter().map(nginx::value).collect();
        let words: Vec<_> = words.iter().map(String::as_str).collect();
        // A location has headers of its own, so it inherits none from the server.
        let is_in_location = annotation == "configuration-snippet";
        match words[..] {
            ["proxy_set_header" | "grpc_set_header", name, value] if is_in_location => {
                self.set_request_header(name, value)
            }
            ["add_header", name, value] | ["add_header", name, value, "always"] => {
                self.added.append(editable(name)?, &template(value)?);
                Some(())
            }
            ["more_set_input_headers" | "more_clear_input_headers", ref lines @ ..] => {
                header_lines(lines)?.try_for_each(|(name, it)| self.set_request_header(name, it))
            }
            ["more_set_headers" | "more_clear_headers" | "proxy_hide_header", ref lines @ ..] => {
                header_lines(lines)?.try_for_each(|(name, value)| {
                    self.response.set(editable(name)?, &template(value)?);
                    Some(())
                })
            }
            _ => None,
        }
    }

    fn set_request_header(&mut self, name: &str, value: &str) -> Option<()> {
        let lower = name.to_ascii_lowercase();
        // WebSocket needs no configuration.
        if matches!(&*lower, "upgrade" | "connection") {
            return Some(());
        }
        let (name, template) = (editable(name)?, template(value));
        let is_set_by_proxy = lower.starts_with("x-forwarded-") || lower == "x-real-ip";
        // The backend expects a value from the proxy, so the client's must not reach it.
        if template.is_some() || !is_set_by_proxy {
            self.request.set(name, template.as_deref().unwrap_or_default());
        }
        template.map(drop)
    }
}

/// The header changes in the snippets of an Ingress.
pub(super) fn read(annotations: &Annotations<'_>) -> HeaderEdits {
    let mut edits = HeaderEdits::default();
    for name in SNIPPETS {
        let snippet = annotations.peek(name).map_or("", |(_, snippet)| snippet);
        for statement in snippets::statements(snippet) {
            edits.apply(name, &statement);
        }
    }
    edits
}

/// Whether a statement of the snippet `annotation` changes headers, and is served as written.
pub(super) fn is_served(annotation: &str, statement: &str) -> bool {
    HeaderEdits::default().apply(annotation, statement).is_some()
}

/// Splits arguments of the form `Name: value` or `Name`. `None` if there are options.
fn header_lines<'a>(lines: &[&'a str]) -> Option<impl Iterator<Item = (&'a str, &'a str)>> {
    let split = |line: &&'a str| line.split_once(':').unwrap_or((line, ""));
    lines.iter().all(|it| !it.starts_with('-')).then(|| lines.iter().map(split))
}

/// Returns `name` if a filter can change that header.
fn editable(name: &str) -> Option<&str> {
    let lower = name.to_ascii_lowercase();
    let is_reserved = FRAMING_HEADERS.contains(&&*lower) || lower == "via";
    ((HEADER.accepts)(name) && !name.contains('*') && !is_reserved).then_some(name)
}

/// Translates a header value with nginx's variables into a header template.
fn template(value: &str) -> Option<String> {
    let value = value.lines().map(str::trim).collect::<Vec<_>>().join(" ");
    let mut pieces = value.trim().split('$');
    let mut template = pieces.next().unwrap_or_default().to_owned();
    for (name, text) in pieces.map(split_variable) {
        // These would be decoded in nginx, or not, unlike in a template.
        let is_exact = |it: &Variable| !matches!(it, Variable::Path | Variable::QueryParameter(_));
        let variable = variable(name).filter(is_exact)?;
        template += &format!("${{{variable}}}{text}");
    }
    (template.is_empty() || (HEADER_VALUE.accepts)(&template)).then_some(template)
}
