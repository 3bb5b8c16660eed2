//! Builds the URL of the sign-in page, to which forward authentication redirects a rejected client.

use std::io::Write;

use routing::config::auth::UrlPart;

use crate::proxy::filter::Request;

pub(super) fn sign_in_url(parts: &[UrlPart], request: &Request<'_>) -> Vec<u8> {
    let Request { bytes, head, .. } = *request;
    let mut target = request.path.to_vec();
    if let Some(query) = head.target.query {
        target.push(b'?');
        target.extend_from_slice(query.of(bytes));
    }
    let mut url = Vec::new();
    for part in parts {
        match part {
            UrlPart::Text(text) => url.extend_from_slice(text.as_bytes()),
            UrlPart::Scheme => url.extend_from_slice(request.scheme.name()),
            UrlPart::Host => url.extend_from_slice(head.authority.of(bytes)),
            UrlPart::Target => url.extend_from_slice(&target),
            UrlPart::EscapedTarget => target.iter().for_each(|byte| push_escaped(&mut url, *byte)),
        }
    }
    url
}

fn push_escaped(out: &mut Vec<u8>, byte: u8) {
    if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
        out.push(byte);
    } else {
        let _ = write!(out, "%{byte:02X}"); // writing to a Vec cannot fail
    }
}
