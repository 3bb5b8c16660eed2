//! Writes the result of authentication for the access log. It never includes a key or a token.

use super::{AuthPlan, Authentication};
use crate::observe::access_log::{text, text_field};

/// Maximum number of characters of a logged value, and of elements of a logged list.
const MAX_CHARS: usize = 256;
const MAX_ELEMENTS: usize = 32;

impl Authentication {
    /// Replaces the fields for the access log. `denier` is the policy that has rejected the request.
    pub(super) fn write_log_fields(&mut self, claims: &[String], denier: Option<&AuthPlan>) {
        let (out, identity) = (&mut self.log_fields, &self.identity);
        out.clear();
        if !identity.consumer().is_empty() {
            out.extend_from_slice(b",\"consumer\":\"");
            unicode_text(out, identity.consumer());
            out.push(b'"');
        }
        let present = claims.iter().filter(|name| identity.claim(name.as_bytes()).next().is_some());
        let start = out.len();
        for name in present {
            out.extend_from_slice(if out.len() == start { b",\"claims\":{\"" } else { b",\"" });
            unicode_text(out, name.as_bytes());
            out.extend_from_slice(b"\":\"");
            for (n, value) in identity.claim(name.as_bytes()).take(MAX_ELEMENTS).enumerate() {
                out.extend((n > 0).then_some(b','));
                unicode_text(out, value);
            }
            out.push(b'"');
        }
        out.extend((out.len() > start).then_some(b'}'));
        if let Some(policy) = denier {
            text_field(out, b",\"denied_by\":\"", policy.config.policy.as_bytes());
        }
    }
}

/// Appends JSON-escaped text. Unlike headers, claims are UTF-8, which stays as it is.
fn unicode_text(out: &mut Vec<u8>, value: &[u8]) {
    let Some(unicode) = str::from_utf8(value).ok().filter(|it| !it.is_ascii()) else {
        return text(out, value);
    };
    for character in unicode.chars().take(MAX_CHARS) {
        match u8::try_from(character) {
            Ok(byte) if byte.is_ascii() || character.is_control() => text(out, &[byte]),
            _ => out.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
}
