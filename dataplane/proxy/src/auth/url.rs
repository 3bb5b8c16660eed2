//! Fills in the URL templates of forward authentication: the subrequest's target and the sign-in page.

use std::io::Write;

use routing::config::auth::UrlPart;

use crate::views::ClientRequest;

pub(super) fn write_url(parts: &[UrlPart], request: &ClientRequest<'_>, out: &mut Vec<u8>) {
    let ClientRequest { bytes, head, .. } = *request;
    let query = request.query;
    let mark: &[u8] = if query.is_some() { b"?" } else { b"" };
    // The target of `OPTIONS *` would extend the host or path segment before it.
    let path = if request.path.starts_with(b"/") { request.path } else { b"/" };
    let target = [path, mark, query.unwrap_or_default()];
    let is_port = |part: &UrlPart| matches!(part, UrlPart::Text(text) if text.starts_with(':'));
    for (index, part) in parts.iter().enumerate() {
        match part {
            UrlPart::Text(text) => out.extend_from_slice(text.as_bytes()),
            UrlPart::Scheme => out.extend_from_slice(request.scheme.name()),
            UrlPart::Host if parts.get(index + 1).is_some_and(is_port) => {
                out.extend_from_slice(head.host.of(bytes));
            }
            UrlPart::Host => out.extend_from_slice(head.authority.of(bytes)),
            UrlPart::Target => target.iter().for_each(|it| out.extend_from_slice(it)),
            UrlPart::EscapedTarget => {
                target.into_iter().flatten().for_each(|byte| push_escaped(out, *byte));
            }
            UrlPart::Path => out.extend_from_slice(path),
            UrlPart::Query => out.extend_from_slice(query.unwrap_or_default()),
            UrlPart::QueryMark => out.extend_from_slice(mark),
            UrlPart::Method => out.extend_from_slice(head.name.of(bytes)),
            UrlPart::ClientAddress => out.extend_from_slice(request.client_address),
        }
    }
}

fn push_escaped(out: &mut Vec<u8>, byte: u8) {
    if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
        out.push(byte);
    } else {
        let _ = write!(out, "%{byte:02X}"); // writing to a Vec cannot fail
    }
}
