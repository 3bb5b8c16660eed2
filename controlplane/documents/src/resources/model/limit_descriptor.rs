//! The field `descriptor` of a rate limit, by which it matches calls to `--rls`.

use routing::config::input::Limit;
use routing::config::limits::{DescriptorMatch, EntryMatch};

use super::ModelReader;
use super::limit_options::reject;
use crate::resources::tree::Node;

/// Maximum number of entries. Matching recurses once for each.
const MAX_ENTRIES: usize = 32;

/// Reads the descriptor of the limit at `node`, whose other fields are in `limit`.
pub(super) fn read(
    path: &str,
    node: &Node,
    limit: &Limit,
    reader: &mut ModelReader<'_>,
) -> Option<DescriptorMatch> {
    let descriptor = node.get("descriptor")?;
    let domain = descriptor.get("domain")?.text()?.to_owned();
    let descriptor_path = format!("{path}.descriptor");

    let mut entries = Vec::new();
    for (n, item) in descriptor.get("entries")?.items().iter().enumerate() {
        entries.push(entry(&format!("{descriptor_path}.entries[{n}]"), item, reader)?);
    }
    if entries.len() > MAX_ENTRIES {
        let problem = format!("expected at most {MAX_ENTRIES}");
        reject(reader, &descriptor_path, descriptor, "entries", &problem);
    }

    let variables = entries.iter().filter(|entry| entry.value.is_none()).count();
    if !limit.keys.is_empty() && limit.keys.len() != variables {
        let problem =
            format!("expected {variables}, one for each descriptor entry without a value");
        reject(reader, path, node, "key", &problem);
    }
    Some(DescriptorMatch { domain, entries })
}

fn entry(path: &str, node: &Node, reader: &mut ModelReader<'_>) -> Option<EntryMatch> {
    let value = node.get("value").and_then(Node::text).map(String::from);
    let except = node.get("except").map_or(&[][..], Node::items);
    if value.is_some() && !except.is_empty() {
        reject(reader, path, node, "except", "only an entry without a value has exceptions");
    }

    Some(EntryMatch {
        key: node.get("key")?.text()?.to_owned(),
        value,
        except: except.iter().filter_map(Node::text).map(String::from).collect(),
    })
}
