//! The parsed form of a ProxySettings document.

use base::time::Nanos;
use routing::config::{ProxySettings, SidecarSettings};

use super::filters::is_true;
use super::{Diagnostic, Id, ModelReader, SourceLocation};
use crate::resources::formats::{bytes, duration};
use crate::resources::tree::{Node, Value};

/// Minimum configurable timeout: the shortest that a shard's event loop can honor.
const SHORTEST: Nanos = Nanos(10 * Nanos::MILLISECOND.0);
/// Allowed range of `maxHeadSize`. Parsing a larger HTTP head would block a shard's event loop for
/// too long.
const HEAD_BYTES: std::ops::RangeInclusive<u64> = 4 << 10..=1 << 20;

pub(super) fn read(
    id: &Id,
    location: &SourceLocation,
    document: &Node,
    reader: &mut ModelReader<'_>,
) -> Option<ProxySettings> {
    if id.name != "default" || id.namespace != "default" {
        let text = format!("metadata: there are only the ProxySettings default/default, not {id}");
        reader.errors.push(Diagnostic::new(location, text));
        return None;
    }
    let spec = document.get("spec")?;
    let mut settings = ProxySettings::default();
    let mut body_timeout = Nanos(0);
    for (field, place) in [
        ("headTimeout", &mut settings.head_timeout),
        ("bodyTimeout", &mut body_timeout),
        ("keepAliveTimeout", &mut settings.idle_timeout),
        ("sendTimeout", &mut settings.send_timeout),
        ("connectTimeout", &mut settings.connect_timeout),
        ("responseTimeout", &mut settings.response_timeout),
        ("backendKeepAliveTimeout", &mut settings.server_idle_timeout),
        ("tunnelTimeout", &mut settings.tunnel_timeout),
    ] {
        *place = timeout("spec", spec, field, reader).unwrap_or(*place);
    }
    settings.body_timeout = (body_timeout > Nanos(0)).then_some(body_timeout);

    let size = |field: &str| {
        let node = spec.get(field)?;
        let size = match &node.value {
            Value::Text(text) => bytes(text),
            _ => node.whole(),
        };
        Some((node.at, size?))
    };
    match size("maxHeadSize") {
        Some((_, bytes)) if HEAD_BYTES.contains(&bytes) => settings.max_head_bytes = bytes as u32,
        Some((at, _)) => reader.error(at, "spec.maxHeadSize: expected 4kb to 1mb"),
        None => {}
    }
    if let Some((_, bytes @ 1..)) = size("maxBodySize") {
        settings.max_body_bytes = bytes;
    }
    settings.server_timing = is_true(spec, "serverTiming");
    settings.http3 = is_true(spec, "http3");
    if let Some(node) = spec.get("sidecars") {
        settings.sidecars = sidecars(node, reader);
    }
    Some(settings)
}

fn sidecars(node: &Node, reader: &mut ModelReader<'_>) -> SidecarSettings {
    let mut settings = SidecarSettings {
        max_streams: reader.number(node, "maxConcurrentStreams").map(|it| it.value),
        max_headers: reader.number(node, "maxHeaders").map(|it| it.value),
        ..SidecarSettings::default()
    };

    for (field, place) in settings.timeouts() {
        *place = timeout("spec.sidecars", node, field, reader);
    }
    settings
}

/// The timeout in a field of the object at `path`, unless it is missing or invalid.
fn timeout(path: &str, object: &Node, field: &str, reader: &mut ModelReader<'_>) -> Option<Nanos> {
    let node = object.get(field)?;
    let span = duration(node.text()?)?; // the schema has reported a malformed one

    if span < SHORTEST {
        reader.error(node.at, format!("{path}.{field}: expected at least 10ms"));
        return None;
    }
    Some(span)
}
