//! What the cache keeps of a request after its head is released. All of it comes from
//! [`RequestViews`].

use super::directives::Directives;
use super::freshness::Credentials;
use super::headers::{Headers, Lines, is_any, split_list};
use super::mix;
use super::shared::Tables;
use super::views::{NEGOTIATION_HEADERS, RequestViews, is_credential_header, is_personal_header};

/// The cache key of a request, and its inputs to `Vary` and to preconditions.
#[derive(Clone, Debug, Default)]
pub(super) struct CacheRequest {
    pub(super) key: Vec<u8>,
    pub(super) url_len: usize,
    pub(super) url_hash: u64,
    pub(super) credentials: Credentials,
    pub(super) directives: Directives,
    /// The header lines that the backend gets. Like the next two fields, it is empty until
    /// [`Self::copy_headers`] is called.
    headers: Vec<u8>,
    /// The lines of [`RequestViews::withheld_headers`].
    withheld: Vec<u8>,
    /// The result of [`RequestViews::write_caller`].
    caller: Vec<u8>,
}

impl CacheRequest {
    pub(super) fn clear(&mut self) {
        self.key.clear();
        self.headers.clear();
        self.withheld.clear();
        self.caller.clear();
    }

    /// Builds a request's cache key, and records its credentials and `Cache-Control` directives.
    pub(super) fn read(&mut self, views: &RequestViews<'_>, tables: &Tables) {
        views.write_url(&mut self.key);
        (self.url_len, self.url_hash) = (self.key.len(), tables.hash(&self.key));
        self.credentials = views.write_key(&mut self.key);
        self.directives = views.directives();
    }

    /// Copies the request's headers and its caller for later evaluation of `Vary` and
    /// preconditions, unless they are already copied.
    pub(super) fn copy_headers(&mut self, views: &RequestViews<'_>) {
        if !self.headers.is_empty() {
            return;
        }
        let client = views.record.client;
        // These stand for the headers that the proxy generates for each client.
        let generated: [(&[u8], _); 4] = [
            (b"x-forwarded-for", client.client_address),
            (b"x-real-ip", client.client_address),
            (b"forwarded", client.client_address),
            (b"x-request-id", client.id),
        ];
        push_lines(&mut self.headers, views.record.backend.headers().chain(generated));
        push_lines(&mut self.withheld, views.withheld_headers());
        views.write_caller(&mut self.caller);
    }

    /// The headers that the backend gets.
    pub(super) fn headers(&self) -> Lines<'_> {
        Lines(&self.headers)
    }

    /// A hash of the caller, and of the credentials and cookies in both views. `None` if there are
    /// none, although a service or certificate may have told the backend who the caller is.
    pub(super) fn credentials_hash(&self, tables: &Tables) -> Option<u64> {
        let lines = self.headers().iter().chain(Lines(&self.withheld).iter());
        let secrets = lines.filter(|(name, _)| is_personal_header(name)).map(|(_, line)| line);
        let caller = Some(&self.caller[..]).filter(|caller| !caller.is_empty());
        secrets.chain(caller).map(|text| tables.hash(text)).reduce(mix)
    }

    /// Writes the request's normalized values of the comma-separated headers `vary` in both of its
    /// views (RFC 9111 section 4.1). A missing header differs from an empty one.
    pub(super) fn write_variant(&self, vary: &[u8], out: &mut Vec<u8>) {
        out.clear();
        for name in split_list(vary) {
            push_values(out, self.headers(), name);
            push_values(out, Lines(&self.withheld), name);
        }
        // A response that varies on credentials depends on the caller, however that is identified.
        if split_list(vary).any(is_credential_header) {
            out.extend_from_slice(&self.caller);
        }
    }
}

fn push_lines<'a>(out: &mut Vec<u8>, headers: impl Iterator<Item = (&'a [u8], &'a [u8])>) {
    for (name, value) in headers {
        [name, b":", value, b"\n"].iter().for_each(|part| out.extend_from_slice(part));
    }
}

/// Appends the normalized values of one header as a line.
fn push_values(out: &mut Vec<u8>, headers: Lines<'_>, name: &[u8]) {
    let is_negotiation = is_any(name, &NEGOTIATION_HEADERS);
    for value in headers.values(name) {
        if is_negotiation && !value.is_empty() && !value.contains(&b'"') {
            split_list(value).for_each(|member| push_preference(out, member));
        } else {
            // Lines are equal to their combination with a comma and a space.
            out.extend_from_slice(b", ");
            out.extend_from_slice(value);
        }
    }
    out.push(b'\n');
}

/// Appends one list element of a content negotiation header such as `Accept`, without optional
/// whitespace, and in lower case except for parameter values.
fn push_preference(out: &mut Vec<u8>, member: &[u8]) {
    for (n, part) in member.split(|byte| *byte == b';').map(<[u8]>::trim_ascii).enumerate() {
        let (name, value) = part.split_at(part.iter().take_while(|byte| **byte != b'=').count());
        out.push(if n == 0 { b',' } else { b';' });
        out.extend(name.iter().map(u8::to_ascii_lowercase));
        out.extend_from_slice(value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variants_are_normalized_only_where_the_syntax_allows() {
        let variant = |lines: &str| {
            let request = CacheRequest { headers: lines.into(), ..CacheRequest::default() };
            let mut out = Vec::new();
            request.write_variant(b"accept,accept-language,x-a", &mut out);
            out
        };
        for (one, other, is_same) in [
            (
                "Accept-Language: de ,, EN; Q=0.5",
                "Accept-Language: de\nAccept-Language:en;q=0.5",
                true,
            ),
            ("Accept-Language: d e", "Accept-Language: de", false),
            ("Accept-Language:", "", false),
            ("Accept: A/b, c/d", "Accept: a/b,c/d", true),
            ("Accept: a/b;v=A", "Accept: a/b;v=a", false),
            ("Accept: a/b;v=\"; \"", "Accept: a/b;v=\";\"", false),
            ("X-A: 1, 2", "X-A: 1\nX-A: 2", true),
            ("X-A: a", "X-A: A", false),
        ] {
            assert_eq!(variant(one) == variant(other), is_same, "{one} and {other}");
        }
    }
}
