//! The changes that filters have made to a message. They are applied when its head is written.

use http_codec::Fields;
use http_codec::write::is_same_name;
use routing::config::is_framing_header;
use routing::config::template::Template;

/// Request headers that the proxy generates, and that a filter may replace or remove.
const GENERATED: [&str; 7] = [
    "forwarded",
    "via",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-forwarded-proto",
    "x-real-ip",
    "x-request-id",
];

/// Changes to the headers of a request or a response.
#[derive(Debug, Default)]
pub(crate) struct HeaderEdits {
    /// The names of the removed headers, each followed by a colon.
    removed: Vec<u8>,
    /// Complete header lines to append.
    added: Vec<u8>,
}

/// Changes to the head of a request.
#[derive(Debug, Default)]
pub(crate) struct RequestEdits {
    pub(crate) headers: HeaderEdits,
    /// Whether all headers of the client with an underscore in their name are removed.
    pub(super) drops_underscores: bool,
    /// The new `Host`. Empty if it is unchanged.
    pub(crate) authority: Vec<u8>,
    /// The new path with its query. Empty if both are unchanged.
    pub(crate) target: Vec<u8>,
    /// The query parameters that rewrites have added to `target`, each list after a `&`.
    pub(crate) added_query: Vec<u8>,
    /// Whether the path in `target` has no text of the client.
    pub(crate) is_literal_path: bool,
    /// The fixed text of the rewrite that has just built `target`, such as `/.html` for
    /// `${path}.html`. Empty if it is not known.
    pub(crate) fixed_path: Vec<u8>,
    /// The fixed text of the queries that rewrites have built, such as `a=1&b=` for `a=1&b=$1`.
    pub(crate) fixed_query: Vec<u8>,
}

/// Appends a header line.
pub(crate) fn push_line(out: &mut Vec<u8>, name: &str, value: &[u8]) {
    out.extend_from_slice(name.as_bytes());
    out.extend_from_slice(b": ");
    out.extend_from_slice(value);
    out.extend_from_slice(b"\r\n");
}

impl HeaderEdits {
    /// The header lines to append.
    pub(crate) fn added(&self) -> &[u8] {
        &self.added
    }

    /// Appends a header, and keeps existing headers with the same name.
    pub(super) fn add(&mut self, name: &str, value: &[u8]) {
        push_line(&mut self.added, name, value);
    }

    /// Adds a header to a proxy-generated response, unless a filter has already set or removed that
    /// header.
    pub(crate) fn add_default(&mut self, name: &str, value: &[u8]) {
        if !self.removes(name.as_bytes()) {
            self.add(name, value);
        }
    }

    /// Like [`Self::add_default`] for several values, which precede the headers added so far.
    pub(crate) fn prepend_defaults<'v>(
        &mut self,
        name: &str,
        values: impl Iterator<Item = &'v [u8]>,
    ) {
        let earlier_len = self.added.len();
        values.for_each(|value| self.add_default(name, value));
        self.added.rotate_left(earlier_len);
    }

    /// Appends a header supplied by a forward authentication service, replacing any client-supplied
    /// or proxy-generated header of that name.
    pub(crate) fn add_trusted(&mut self, name: &[u8], value: &[u8]) {
        let name = str::from_utf8(name).unwrap_or_default();
        self.remove_original(name);
        self.add(name, value);
    }

    /// Replaces a header with the values from an earlier rule, if there are any, unless a filter has
    /// set or removed that header.
    pub(crate) fn inherit<'v>(&mut self, name: &str, values: impl Iterator<Item = &'v [u8]>) {
        let mut values = values.peekable();
        if values.peek().is_some() && !self.removes(name.as_bytes()) {
            self.remove(name);
            values.for_each(|value| self.add(name, value));
        }
    }

    pub(super) fn set(&mut self, name: &str, value: &[u8]) {
        self.remove(name);
        self.add(name, value);
    }

    /// Removes a header from the message, and from the headers that earlier filters have added.
    pub(super) fn remove(&mut self, name: &str) {
        remove_lines(&mut self.added, 0, 0, |other| other.eq_ignore_ascii_case(name.as_bytes()));
        self.remove_original(name);
    }

    /// Removes a header from the message, but keeps the values that filters add.
    pub(super) fn remove_original(&mut self, name: &str) {
        self.removed.extend_from_slice(name.as_bytes());
        self.removed.push(b':');
    }

    /// Merges the header changes of a later filter into these. The later ones take precedence.
    pub(crate) fn extend(&mut self, later: &Self) {
        remove_lines(&mut self.added, 0, 0, |name| later.removes(name));
        self.removed.extend_from_slice(&later.removed);
        self.added.extend_from_slice(&later.added);
    }

    pub(crate) fn has_removals(&self) -> bool {
        !self.removed.is_empty()
    }

    #[inline]
    pub(crate) fn removes(&self, name: &[u8]) -> bool {
        self.has_removals()
            && self.removed_names().any(|removed| removed.eq_ignore_ascii_case(name))
    }

    pub(super) fn removed_names(&self) -> impl Iterator<Item = &[u8]> {
        self.removed.split(|byte| *byte == b':').filter(|name| !name.is_empty())
    }

    pub(super) fn added_values(&self, name: &[u8]) -> impl Iterator<Item = &[u8]> {
        self.added.split(|byte| *byte == b'\n').filter_map(move |line| {
            let (own, rest) = line.split_at_checked(name.len())?;
            let value = rest.strip_prefix(b":").filter(|_| own.eq_ignore_ascii_case(name));
            value.map(<[u8]>::trim_ascii)
        })
    }

    /// Excludes the removed headers from forwarding.
    pub(crate) fn omit(&self, fields: &mut Fields, bytes: &[u8]) {
        self.removed_names().for_each(|name| _ = fields.omit(bytes, name));
    }

    /// Deletes the header lines in `out[start..]` that a filter has removed.
    pub(crate) fn remove_lines(&self, out: &mut Vec<u8>, start: usize) {
        remove_lines(out, start, 0, |name| self.removes(name));
    }

    /// Deletes proxy-generated headers that a filter has removed from the request head in
    /// `out[start..]`. `extra` holds the head's last lines, which include those added by filters.
    pub(crate) fn remove_generated(&self, out: &mut Vec<u8>, start: usize, extra: &[u8]) {
        let is_generated =
            |name: &[u8]| GENERATED.iter().any(|it| it.as_bytes().eq_ignore_ascii_case(name));
        if self.removed_names().any(is_generated) {
            remove_lines(out, start, extra.len() + b"\r\n".len(), |name| self.removes(name));
        }
    }

    pub(super) fn clear(&mut self) {
        self.removed.clear();
        self.added.clear();
    }
}

/// Removes header lines by name from `lines[start..]`, except from its last `tail` bytes.
pub(crate) fn remove_lines(
    lines: &mut Vec<u8>,
    mut start: usize,
    tail: usize,
    is_removed: impl Fn(&[u8]) -> bool,
) {
    while let Some(end) = lines[start..lines.len() - tail].iter().position(|byte| *byte == b'\n') {
        if is_removed(lines[start..].split(|byte| *byte == b':').next().unwrap_or_default()) {
            lines.drain(start..=start + end);
        } else {
            start += end + 1;
        }
    }
}

impl RequestEdits {
    /// Whether the backend does not get the client's header with this name. A header that a filter
    /// sets or removes takes its twins along: CGI-style backends read `X_User` as `X-User`. A name with
    /// an underscore is itself a twin, and removes no other header.
    #[inline]
    pub(crate) fn removes_header(&self, name: &[u8]) -> bool {
        self.drops_underscores && name.contains(&b'_')
            || self.headers.has_removals() && self.removes_name_or_twin(name)
    }

    #[inline(never)]
    fn removes_name_or_twin(&self, name: &[u8]) -> bool {
        let is_removed = |removed: &[u8]| {
            is_same_name(removed, name)
                && (removed.eq_ignore_ascii_case(name)
                    || !removed.contains(&b'_')
                        && !str::from_utf8(name).is_ok_and(is_framing_header))
        };

        self.headers.removed_names().any(is_removed)
    }

    /// Excludes the client's headers that filters have set or removed from forwarding.
    #[inline]
    pub(crate) fn omit_headers(&self, fields: &mut Fields, bytes: &[u8]) {
        if self.drops_underscores {
            fields.omit_where(bytes, |name| name.contains(&b'_'));
        }

        for removed in self.headers.removed_names() {
            fields
                .omit_where(bytes, |name| is_same_name(removed, name) && self.removes_header(name));
        }
    }

    pub(super) fn clear(&mut self) {
        self.headers.clear();
        self.drops_underscores = false;
        self.authority.clear();
        self.target.clear();
        self.added_query.clear();
        self.is_literal_path = false;
        self.fixed_path.clear();
        self.fixed_query.clear();
    }

    /// Records the template from which a filter has built the path in `target`.
    pub(super) fn set_path_template(&mut self, template: &Template) {
        self.is_literal_path = template.is_literal();
        self.fixed_path.clear();
        template.write_fixed_path(&mut self.fixed_path);

        let mut texts = template.texts();
        if let Some((_, start)) = texts.find_map(|text| text.split_once('?')) {
            self.add_fixed_query(start);
            self.fixed_query.extend(texts.flat_map(str::bytes));
        }
    }

    /// Records the template from which a filter has built parameters of the query in `target`.
    pub(super) fn add_query_template(&mut self, template: &Template) {
        self.add_fixed_query("");
        self.fixed_query.extend(template.texts().flat_map(str::bytes));
    }

    /// Begins further parameters in `fixed_query` with `text`.
    fn add_fixed_query(&mut self, text: &str) {
        if !self.fixed_query.is_empty() {
            self.fixed_query.push(b'&');
        }
        self.fixed_query.extend_from_slice(text.as_bytes());
    }
}

/// Appends a query with its question mark.
pub(super) fn push_query(out: &mut Vec<u8>, query: Option<&[u8]>) {
    if let Some(query) = query {
        out.push(b'?');
        out.extend_from_slice(query);
    }
}
