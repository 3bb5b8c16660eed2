//! Reads the FastCGI filter.

use routing::config::fastcgi::{CODE_PARAMETERS, FastCgi};
use routing::config::template::Template;

use super::ModelReader;
use super::extension_filters::{file_access, nginx_variable, normal_prefix};
use super::filters::{is_true, text};
use crate::resources::tree::{Entry, Node};

pub(super) fn read(path: &str, node: &Node, reader: &mut ModelReader<'_>) -> Option<FastCgi> {
    let entries = node.get("parameters").map_or(&[][..], Node::entries);
    let parameters = entries.iter().filter_map(|entry| parameter(path, entry, reader)).collect();
    let strip_prefix = text(node, "stripPrefix").and_then(|it| normal_prefix(&it));

    let checks_script = node.get("checkScript").is_none() || is_true(node, "checkScript");
    let resolves_root = is_true(node, "resolveRoot");
    if resolves_root && !checks_script {
        let text = "resolveRoot needs the scripts on this node, so checkScript cannot be false";
        reader.error(node.at, format!("{path}: {text}"));
    }

    Some(FastCgi {
        root: text(node, "root")?,
        strip_prefix: strip_prefix.unwrap_or_default(),
        split_path: text(node, "splitPath").unwrap_or_else(|| ".php".into()),
        index: text(node, "index").unwrap_or_else(|| "index.php".into()),
        checks_script,
        resolves_root,
        access: file_access(node),
        parameters,
    })
}

fn parameter(
    path: &str,
    entry: &Entry,
    reader: &mut ModelReader<'_>,
) -> Option<(String, Template)> {
    let name = entry.key.as_str();
    let source = entry.value.text()?;
    let path = format!("{path}.parameters.{}", name.escape_debug());

    if let Some(variable) = nginx_variable(&source.replace("$$", "")) {
        let text = format!("{path}: {variable} stays as it is; a variable needs braces");
        reader.warning(entry.value.at, text);
    }

    let is_name = (1..=255).contains(&name.len()) && name.bytes().all(|it| it.is_ascii_graphic());
    let problem = match Template::parse(source, None) {
        _ if !is_name => "expected a name of at most 255 visible ASCII characters".into(),
        _ if name == "CONTENT_LENGTH" => "it is always the length of the body".into(),
        Ok(template) if !template.is_literal() && CODE_PARAMETERS.contains(&name) => {
            "it cannot have variables, since it chooses the code that runs".into()
        }
        Ok(template) => return Some((name.into(), template)),
        Err(error) => error.to_string(),
    };
    reader.error(entry.value.at, format!("{path}: {problem}"));
    None
}
