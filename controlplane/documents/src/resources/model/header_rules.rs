//! The HeaderRules filter, and the conditions that it shares with Reroute and TryFiles.

use routing::config::header_rules::{
    Case, Condition, HeaderAction, HeaderRule, HeaderRules, Input, Test,
};
use routing::config::template::Template;
use routing::route::rewrite::CapturePattern;

use super::ModelReader;
use super::filters::{check_name, is_true, statuses, text};
use crate::resources::tree::{Node, shortened};

/// Maximum number of cases in one filter, which a request may have to test one after the other.
const MAX_CASES: usize = 2_000;

/// Whether the response is known when a condition is tested.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Request,
    Response,
}

fn items<'n>(path: &str, node: &'n Node, field: &str) -> Vec<(String, &'n Node)> {
    let all = node.get(field).map_or(&[][..], Node::items).iter().enumerate();
    all.map(|(n, item)| (format!("{path}.{field}[{n}]"), item)).collect()
}

pub(super) fn read(path: &str, node: &Node, reader: &mut ModelReader<'_>) -> HeaderRules {
    let [request, response] =
        [("request", Side::Request), ("response", Side::Response)].map(|(field, side)| {
            let all = items(path, node, field).into_iter();
            all.filter_map(|(path, it)| rule(&path, it, side, reader)).collect::<Vec<_>>()
        });
    if request.iter().chain(&response).map(|rule| rule.cases.len()).sum::<usize>() > MAX_CASES {
        reader.error(node.at, format!("{path}: expected at most {MAX_CASES} cases"));
    }
    HeaderRules { request, response }
}

fn rule(path: &str, node: &Node, side: Side, reader: &mut ModelReader<'_>) -> Option<HeaderRule> {
    let name = text(node, "name")?;
    check_name(&format!("{path}.name"), node, &name, reader);
    let action = match node.get("action").and_then(Node::text) {
        Some("Add") => HeaderAction::Add,
        Some("Prepend") => HeaderAction::Prepend,
        Some("SetDate") => HeaderAction::SetDate,
        Some("Replace") => HeaderAction::Replace,
        _ => HeaderAction::Set,
    };
    let mut sources = items(path, node, "cases");
    sources.extend(node.get("value").map(|_| (path.to_owned(), node)));
    if sources.is_empty() {
        reader.error(node.at, format!("{path}: expected cases or value"));
    }
    let mut cases = Vec::new();
    for (path, node) in sources {
        let case = case(&path, node, side, reader)?;
        let has_match = matches!(
            case.when.last(),
            Some(Condition { input: Input::ResponseHeader(own), test: Test::Pattern(_), is_negated: false })
                if own.eq_ignore_ascii_case(&name)
        );
        let is_date = |text: &str| text.is_empty() || text.parse::<i64>().is_ok();
        if action == HeaderAction::Replace && !has_match {
            let expected = format!("expected a last condition with a pattern for {name}");
            reader.error(node.at, format!("{path}: {expected}"));
        } else if action == HeaderAction::SetDate && !case.value.constant().is_some_and(is_date) {
            reader.error(node.at, format!("{path}.value: expected a number of seconds"));
        }
        cases.push(case);
    }
    Some(HeaderRule { name, action, statuses: statuses(node, "statuses"), cases })
}

fn case(path: &str, node: &Node, side: Side, reader: &mut ModelReader<'_>) -> Option<Case> {
    let when = conditions(path, node, side, reader)?;
    let pattern = match when.last() {
        Some(Condition { test: Test::Pattern(pattern), is_negated: false, .. }) => {
            CapturePattern::new(pattern).ok()
        }
        _ => None,
    };
    Some(Case { when, value: template(path, node.get("value")?, pattern.as_ref(), reader)? })
}

/// Reads the field `value` of the object at `path`.
fn template(
    path: &str,
    value: &Node,
    pattern: Option<&CapturePattern>,
    reader: &mut ModelReader<'_>,
) -> Option<Template> {
    let parsed = Template::parse(value.text()?, pattern);
    parsed.map_err(|error| reader.error(value.at, format!("{path}.value: {error}"))).ok()
}

/// Reads the field `when` of `node`. `None` if a condition is invalid.
pub(super) fn conditions(
    path: &str,
    node: &Node,
    side: Side,
    reader: &mut ModelReader<'_>,
) -> Option<Vec<Condition>> {
    let all = items(path, node, "when").into_iter();
    all.map(|(path, node)| condition(&path, node, side, reader)).collect()
}

fn condition(
    path: &str,
    node: &Node,
    side: Side,
    reader: &mut ModelReader<'_>,
) -> Option<Condition> {
    let input = match (node.get("value"), text(node, "header"), text(node, "responseHeader")) {
        (Some(value), None, None) => Input::Text(template(path, value, None, reader)?),
        (None, Some(name), None) => Input::Header(name),
        (None, None, Some(name)) if side == Side::Response => Input::ResponseHeader(name),
        _ => {
            let expected = match side {
                Side::Request => "either value or header",
                Side::Response => "one of value, header and responseHeader",
            };
            reader.error(node.at, format!("{path}: expected {expected}"));
            return None;
        }
    };
    let test = match (text(node, "equals"), text(node, "pattern")) {
        (Some(text), None) => Test::Equals(text),
        (None, Some(pattern)) => {
            if let Err(reason) = CapturePattern::new(&pattern) {
                let text = format!("{path}.pattern: '{}' is {reason}", shortened(&pattern));
                reader.error(node.at, text);
                return None;
            }
            Test::Pattern(pattern)
        }
        _ => {
            reader.error(node.at, format!("{path}: expected either equals or pattern"));
            return None;
        }
    };
    Some(Condition { input, test, is_negated: is_true(node, "not") })
}
