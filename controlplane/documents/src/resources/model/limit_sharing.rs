//! Reads and validates `sharedWith` and `giveUpAfter` of a rate limit.

use base::time::Nanos;
use routing::config::limits::{Algorithm, LimitOptions, Scope, Sharing};

use super::limit_options::reject;
use super::{ModelReader, Spanned};
use crate::resources::formats::duration;
use crate::resources::tree::Node;

const DEFAULT_GIVE_UP_AFTER: Nanos = Nanos(30 * Nanos::SECOND.0);
/// A cluster counts as silent after less than this.
const MIN_GIVE_UP_AFTER: Nanos = Nanos::SECOND;

/// A limit's reference to a RemoteCluster.
#[derive(Clone, Debug)]
pub struct ClusterRef {
    /// Field path for errors, such as `spec.limits[0].sharedWith`.
    pub path: String,
    /// The RemoteCluster's name.
    pub name: Spanned<String>,
}

/// Reads the clusters that share the limit at `node`, and adds them to `references`.
pub(super) fn read(
    (path, node): (&str, &Node),
    options: &LimitOptions,
    references: &mut Vec<ClusterRef>,
    reader: &mut ModelReader<'_>,
) -> Option<Sharing> {
    let Some(list) = node.get("sharedWith") else {
        if node.get("giveUpAfter").is_some() {
            reject(reader, path, node, "giveUpAfter", "needs sharedWith");
        }
        return None;
    };
    if let Some(problem) = conflict(options) {
        reject(reader, path, node, "sharedWith", problem);
    }
    let mut clusters = Vec::new();
    for (name, at) in list.items().iter().filter_map(|item| Some((item.text()?, item.at))) {
        if clusters.iter().any(|earlier| earlier == name) {
            reader.error(at, format!("{path}.sharedWith: {} is listed twice", name.escape_debug()));
            continue;
        }
        clusters.push(name.to_owned());
        let name =
            reader.is_valid(Some(Spanned { value: name.into(), location: reader.location(at) }));
        references.extend(name.map(|name| ClusterRef { path: format!("{path}.sharedWith"), name }));
    }
    let give_up_after = node.get("giveUpAfter").and_then(Node::text).and_then(duration);
    if give_up_after.is_some_and(|time| time < MIN_GIVE_UP_AFTER) {
        reject(reader, path, node, "giveUpAfter", "expected at least 1s");
    }
    let give_up_after_ns = give_up_after.unwrap_or(DEFAULT_GIVE_UP_AFTER).0;
    Some(Sharing { clusters, give_up_after_ns })
}

fn conflict(options: &LimitOptions) -> Option<&'static str> {
    match (options.scope, options.algorithm) {
        (Scope::Node, _) => Some("needs scope: cluster"),
        (Scope::Eventual, _) => Some("needs consistency: strict, not eventual"),
        (_, Algorithm::SlidingLog | Algorithm::Concurrency) => {
            Some("needs tokenBucket, slidingWindow or fixedWindow, not slidingLog or concurrency")
        }
        _ => options.is_all_or_nothing.then_some("cannot be used with allOrNothing"),
    }
}
