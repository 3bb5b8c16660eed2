//! Reads a route rule's `retry` and `sessionPersistence` fields.

use routing::config::filters::{RuleRetry, SessionPersistence};

use super::ModelReader;
use super::filters::{FRAMING_HEADERS, statuses, text};
use crate::resources::formats::duration;
use crate::resources::tree::Node;

pub(super) fn retry(node: &Node, reader: &ModelReader<'_>) -> RuleRetry {
    RuleRetry {
        attempts: reader.number(node, "attempts").map_or(1, |attempts| attempts.value),
        statuses: statuses(node, "codes"),
        backoff_ns: nanos(node, "backoff").unwrap_or(0),
    }
}

pub(super) fn session(path: &str, node: &Node, reader: &mut ModelReader<'_>) -> SessionPersistence {
    let millis = |field| nanos(node, field).map(|ns| ns / 1_000_000).filter(|ms| *ms > 0);
    let lifetime = node.get("cookieConfig").and_then(|it| text(it, "lifetimeType"));
    let session = SessionPersistence {
        name: text(node, "sessionName"),
        is_header: text(node, "type").as_deref() == Some("Header"),
        is_permanent: lifetime.as_deref() == Some("Permanent"),
        absolute_timeout_ms: millis("absoluteTimeout"),
        idle_timeout_ms: millis("idleTimeout"),
    };
    let name = session.name.as_deref().unwrap_or_default().to_ascii_lowercase();
    let problem = if session.is_permanent && session.is_header {
        "cookieConfig: only type: Cookie has it"
    } else if session.is_permanent && session.absolute_timeout_ms.is_none() {
        "absoluteTimeout is required with lifetimeType: Permanent"
    } else if session.is_header && FRAMING_HEADERS.contains(&name.as_str()) {
        "sessionName: the proxy itself writes this header"
    } else {
        return session;
    };
    reader.error(node.at, format!("{path}.sessionPersistence.{problem}"));
    session
}

fn nanos(node: &Node, field: &str) -> Option<u64> {
    duration(node.get(field)?.text()?).map(|duration| duration.0)
}
