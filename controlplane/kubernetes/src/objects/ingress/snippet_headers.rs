//! Translates the directives of a snippet that set or remove headers.

use std::collections::BTreeMap;

use documents::nginx::{Directive, Expiry, SUCCESSES, split_variable};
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
    /// The HeaderRules for `add_header`.
    added: Vec<Value>,
    /// The HeaderRules for `expires`.
    expiry: Vec<Value>,
}

/// The name and value template of each header, by its lower-case name. An empty template removes
/// the header.
#[derive(Default)]
pub(super) struct Headers(BTreeMap<String, (String, String)>);

impl Headers {
    pub(super) fn set(&mut self, name: &str, template: &str) {
        self.0.insert(name.to_ascii_lowercase(), (name.into(), template.into()));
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
        let lists = [("request", request_templates), ("response", response_templates)];
        let rules = [self.expiry, self.added].concat();
        let templates: serde_json::Map<_, _> = (lists.into_iter())
            .filter(|(_, list)| !list.is_empty())
            .map(|(field, list)| (field.to_owned(), Value::from(list)))
            .collect();
        let filters = [
            request.map(|it| filter("RequestHeaderModifier", "requestHeaderModifier", it)),
            response.map(|it| filter("ResponseHeaderModifier", "responseHeaderModifier", it)),
            (!templates.is_empty())
                .then(|| filter("HeaderTemplate", "headerTemplate", templates.into())),
            (!rules.is_empty())
                .then(|| filter("HeaderRules", "headerRules", json!({"response": rules}))),
        ];
        filters.into_iter().flatten().collect()
    }

    /// Applies a statement of the snippet `annotation`. `None` unless it is served as written.
    fn apply(&mut self, annotation: &str, statement: &Directive) -> Option<()> {
        let name = statement.block.is_empty().then_some(&*statement.name)?;
        let words = [vec![name], statement.args()].concat();
        // A location has headers of its own, so it inherits none from the server.
        let is_in_location = annotation == "configuration-snippet";
        match words[..] {
            ["proxy_set_header" | "grpc_set_header", name, value] if is_in_location => {
                self.set_request_header(name, value)
            }
            ["add_header", name, value] => self.add_header(name, value, Some(&SUCCESSES)),
            ["add_header", name, value, "always"] => self.add_header(name, value, None),
            ["expires", time] => Expiry::parse(time).map(|it| self.expiry = expiry_rules(&it)),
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

    /// Adds a header to the responses with one of `statuses`, or to all.
    fn add_header(&mut self, name: &str, value: &str, statuses: Option<&[u16]>) -> Option<()> {
        let (name, value) = (editable(name)?, template(value)?);
        // nginx replaces the validators, and repeats any other header.
        let is_validator = ["etag", "last-modified"].iter().any(|it| name.eq_ignore_ascii_case(it));
        let action = if is_validator { "Set" } else { "Add" };
        let rule = json!({"name": name, "action": action, "statuses": statuses, "value": value});
        self.added.extend((!value.is_empty()).then_some(rule));
        Some(())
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
        let statements = snippets::statements(snippet);
        // A location with an `add_header` of its own inherits none.
        if statements.iter().any(|it| it.name == "add_header") {
            edits.added.clear();
        }
        for statement in statements {
            edits.apply(name, &statement);
        }
    }
    edits
}

/// Whether a statement of the snippet `annotation` changes headers, and is served as written.
pub(super) fn is_served(annotation: &str, statement: &Directive) -> bool {
    HeaderEdits::default().apply(annotation, statement).is_some()
}

fn expiry_rules(Expiry { cache_control, date, offset }: &Expiry) -> Vec<Value> {
    let headers = [
        ("Cache-Control", "Set", &**cache_control),
        ("Expires", "Set", date),
        ("Expires", "SetDate", offset),
    ];
    let rule = |(name, action, value)| json!({"name": name, "action": action, "statuses": SUCCESSES, "value": value});
    headers.into_iter().filter(|(.., value)| !value.is_empty()).map(rule).collect()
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
