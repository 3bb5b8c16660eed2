//! Reads the settings of the Enqueue filter.

use routing::config::enqueue::{Enqueue, IdSource};
use routing::config::template::Template;

use super::filters::text;
use super::{ModelReader, webhook_signature};
use crate::resources::formats::{HEADER, duration};
use crate::resources::tree::Node;
use crate::schedule::{check_task_header, check_variable, is_own_header};

const DEFAULT_STATUS: u16 = 202;
/// Slack takes any other status for an error.
const SLACK_STATUS: u16 = 200;

pub(super) fn read(path: &str, node: &Node, reader: &mut ModelReader<'_>) -> Option<Enqueue> {
    let id = id_source(path, node, reader);
    let headers = headers(path, node, reader);
    let parameters = parameters(path, node, reader);

    let delay = text(node, "delay").and_then(|delay| duration(&delay));
    let signature = match node.get("signature") {
        Some(settings) => Some(webhook_signature::read(path, settings, reader)?),
        None => None,
    };

    let is_for_slack = signature.as_ref().is_some_and(|signature| signature.answers_challenge);
    let default_status = if is_for_slack { SLACK_STATUS } else { DEFAULT_STATUS };
    let status = reader.number(node, "status").map_or(default_status, |it| it.value as u16);

    Some(Enqueue {
        job: text(node, "job")?,
        id,
        headers,
        parameters,
        delay_ms: delay.map_or(0, |delay| delay.0 / 1_000_000),
        status,
        signature,
    })
}

fn template(path: &str, node: &Node, reader: &mut ModelReader<'_>) -> Option<Template> {
    let parsed = Template::parse(node.text()?, None);
    parsed.map_err(|error| reader.error(node.at, format!("{path}: {error}"))).ok()
}

fn id_source(path: &str, node: &Node, reader: &mut ModelReader<'_>) -> Option<IdSource> {
    let Some(id) = node.get("id") else {
        let field = text(node, "idField")?;
        return Some(IdSource::JsonField(field.split('.').map(String::from).collect()));
    };
    if node.get("idField").is_some() {
        reader.error(id.at, format!("{path}: expected id or idField, not both"));
    }

    let template = template(&format!("{path}.id"), id, reader)?;
    if template.is_literal() {
        let problem =
            "it has no variable such as ${header:NAME}, so all requests repeat the first one";
        reader.warning(id.at, format!("{path}.id: {problem}"));
    }
    Some(IdSource::Template(template))
}

fn headers(path: &str, node: &Node, reader: &mut ModelReader<'_>) -> Vec<String> {
    let Some(list) = node.get("headers") else { return vec!["Content-Type".into()] };

    let mut names: Vec<String> = Vec::new();
    for (n, item) in list.items().iter().enumerate() {
        // The schema has reported an invalid name.
        let Some(name) = item.text().filter(|name| (HEADER.accepts)(name)) else { continue };

        if let Err(error) = check_task_header(name, "") {
            reader.error(item.at, format!("{path}.headers[{n}]: {error}"));
        } else if is_own_header(name) {
            let problem = format!("{name} is not copied, since the name is the node's own");
            reader.warning(item.at, format!("{path}.headers[{n}]: {problem}"));
        } else if !names.iter().any(|other| other.eq_ignore_ascii_case(name)) {
            names.push(name.into());
        }
    }
    names
}

fn parameters(path: &str, node: &Node, reader: &mut ModelReader<'_>) -> Vec<(String, Template)> {
    let mut parameters = Vec::new();
    for entry in node.get("parameters").map_or(&[][..], Node::entries) {
        if let Err(error) = check_variable(&entry.key, "") {
            reader.error(entry.at, format!("{path}.parameters: {error}"));
            continue;
        }

        let value = template(&format!("{path}.parameters.{}", entry.key), &entry.value, reader);
        parameters.extend(value.map(|value| (entry.key.clone(), value)));
    }
    parameters
}
