//! Maps a node's error messages back to positions in the user's files.
//!
//! The node knows documents only by name; the client that sent them also knows their files.

use super::diagnostic::SourceLocation;
use super::documents::Documents;
use super::tree::Node;
use crate::resources::{Key, SourceText};

/// The source locations of documents and listeners, each with the phrase that names it in a node's
/// error messages.
#[derive(Debug, Default)]
pub struct SourceMap(Vec<(String, SourceLocation)>);

/// The keys of all documents in `texts`, in reverse order, so that a document usually precedes
/// those that it refers to.
#[must_use]
pub fn document_keys(texts: &[SourceText]) -> Vec<Key> {
    let keys = texts.iter().rev().flat_map(|SourceText { name, text }| {
        let mut keys = Documents::default().read_with_visitor(name, text, &mut |_| {});
        keys.sort_by_key(|(_, place)| std::cmp::Reverse(*place));
        keys.into_iter().map(|(key, _)| key)
    });
    keys.collect()
}

impl SourceMap {
    /// Indexes the documents in these texts.
    #[must_use]
    pub fn of(texts: &[SourceText]) -> Self {
        let mut places = Vec::new();
        for SourceText { name, text } in texts {
            let mut listeners = Vec::new();
            let stored = Documents::default().read_with_visitor(name, text, &mut |document| {
                listeners.extend(ports(document));
            });
            let at = |(line, column)| SourceLocation { file: name.as_str().into(), line, column };
            // Listeners come first, since they are more specific than their Gateway.
            places.extend(
                listeners
                    .into_iter()
                    .map(|(port, place)| (format!("listener on port {port}"), at(place))),
            );
            places.extend(
                stored.into_iter().map(|(key, place): (Key, _)| (key.to_string(), at(place))),
            );
        }
        Self(places)
    }

    /// Prefixes each line of a node's error with the location of the first document that it names.
    #[must_use]
    pub fn explain(&self, words: &str) -> String {
        let lines = words.split('\n').map(|line| self.explain_line(line));
        lines.collect::<Vec<_>>().join("\n")
    }

    fn explain_line(&self, line: &str) -> String {
        let named = self.0.iter().find_map(|(name, place)| Some((after(line, name)?, place)));
        let Some((end, place)) = named else { return line.to_owned() };
        // Drop the line and column within the stored document, which mean nothing to users.
        let rest = line[end..].trim_start_matches(|c: char| c == ':' || c.is_ascii_digit());
        let rest = if rest.len() < line.len() - end { format!(":{rest}") } else { rest.into() };
        format!("{place}: {}{rest}", &line[..end])
    }
}

/// The end offset of `name` in `line`, if it occurs as a whole word.
fn after(line: &str, name: &str) -> Option<usize> {
    let is_name = |c: char| c.is_ascii_alphanumeric() || "-./".contains(c);
    line.match_indices(name).map(|(at, _)| (at, at + name.len())).find_map(|(begin, end)| {
        let is_whole = !line[..begin].ends_with(is_name) && !line[end..].starts_with(is_name);
        is_whole.then_some(end)
    })
}

/// The ports of a Gateway's listeners.
fn ports(document: &Node) -> Vec<(u64, (u32, u32))> {
    if document.get("kind").and_then(Node::text) != Some("Gateway") {
        return Vec::new();
    }
    let listeners = document.get("spec").and_then(|spec| spec.get("listeners"));
    let ports = listeners.map_or(&[][..], Node::items).iter().filter_map(|one| one.get("port"));
    ports.filter_map(|port| Some((port.whole()?, (port.at.line, port.at.column)))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_errors_get_file_locations() {
        let text = "kind: Service\napiVersion: v1\nmetadata: {name: web}\nspec: {ports: [{port: 1}]}\n\
            ---\nkind: Gateway\napiVersion: gateway.networking.k8s.io/v1\nmetadata: {name: edge}\nspec:\n  \
            listeners:\n  - {name: a, port: 81, protocol: HTTP}\n";
        let texts = [SourceText { name: "a.yaml".into(), text: text.into() }];
        let places = SourceMap::of(&texts);
        for (message, expect) in [
            ("Service web:1:90: ports: no", "a.yaml:3:18: Service web: ports: no"),
            ("2 errors\nService web: no", "2 errors\na.yaml:3:18: Service web: no"),
            ("Service web-2: no", "Service web-2: no"),
            (
                "a Gateway's listener on port 81: taken",
                "a.yaml:11:21: a Gateway's listener on port 81: taken",
            ),
            ("a Gateway's listener on port 8: taken", "a Gateway's listener on port 8: taken"),
        ] {
            assert_eq!(places.explain(message), expect);
        }
    }
}
