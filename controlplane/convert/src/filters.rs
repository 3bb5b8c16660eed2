//! Writes the HTTPRoute filters of a converted rule, each as one line of YAML.

use super::encoded;
use super::model::{Action, Files, Handler, HeaderChange, Page, PathChange, Piece, Text};
use super::path_set::escape;
use super::report::{Unsupported, unsupported};

/// Formats `text` as a YAML string. Plain words and paths stay unquoted.
pub(super) fn quoted(text: &str) -> String {
    let is_plain = text.starts_with(|c: char| c == '/' || c.is_ascii_alphabetic())
        && text.bytes().all(|it| it.is_ascii_alphanumeric() || b"/-_.".contains(&it))
        && !["true", "false", "null"].iter().any(|it| it.eq_ignore_ascii_case(text));
    match text {
        _ if is_plain => text.into(),
        _ if text.contains(char::is_control) => serde_json::Value::from(text).to_string(),
        _ => format!("'{}'", text.replace('\'', "''")),
    }
}

pub(super) fn list(items: impl IntoIterator<Item = String>) -> String {
    format!("[{}]", items.into_iter().collect::<Vec<_>>().join(", "))
}

/// Formats the `fields` that have a value as a YAML map.
pub(super) fn map<const N: usize>(fields: [(&str, Option<String>); N]) -> String {
    let fields = fields
        .into_iter()
        .filter_map(|(name, value)| Some(format!("{name}: {}", value.filter(|it| it != "[]")?)));
    format!("{{{}}}", fields.collect::<Vec<_>>().join(", "))
}

fn filter(kind: &str, settings: String) -> Option<String> {
    (settings != "{}").then(|| {
        format!("{{type: {kind}, {}{}: {settings}}}", kind[..1].to_lowercase(), &kind[1..])
    })
}

/// Formats `pieces` in template syntax, passing the literal parts through `literal`.
fn template(pieces: &[Piece], literal: impl Fn(&str) -> String) -> String {
    let piece = |piece: &Piece| match piece {
        Piece::Literal(text) => literal(text).replace('$', "$$"),
        Piece::Variable(name) => format!("${{{name}}}"),
        Piece::Capture(group) => format!("${{{group}}}"),
        Piece::Path => "${path}".into(),
        Piece::Query => "?${query}".into(),
    };
    pieces.iter().map(piece).collect()
}

fn url_text(text: &str) -> String {
    let byte = |byte: u8| {
        if byte.is_ascii_graphic() && byte != b'\\' {
            char::from(byte).into()
        } else {
            format!("%{byte:02X}")
        }
    };
    text.bytes().map(byte).collect()
}

/// Formats a header value as a single line.
fn header_text(text: &str) -> String {
    text.split(char::is_control)
        .map(|part| if text.contains('\n') { part.trim() } else { part })
        .collect::<Vec<_>>()
        .join(" ")
}

impl Handler {
    /// Returns the handler unchanged, or an error if it is a redirect that no filter can express.
    pub(super) fn checked(self) -> Result<Self, Unsupported> {
        let Self::Redirect { status, target, pattern } = &self else { return Ok(self) };
        let text = template(&target.0, url_text);
        let groups = target
            .0
            .iter()
            .filter_map(|it| if let Piece::Capture(group) = it { Some(*group) } else { None });
        match groups.max() {
            _ if !matches!(status, 301..=303 | 307 | 308) => {
                unsupported("a redirect needs the status 301, 302, 303, 307 or 308")
            }
            _ if !["/", "${path}", "${1}", "http://", "https://", "${scheme}://"]
                .iter()
                .any(|it| text.starts_with(it)) =>
            {
                unsupported("a redirect must lead to a path or an HTTP URL")
            }
            Some(group)
                if pattern.as_ref().is_none_or(|it| super::regex::groups(it).count() < group) =>
            {
                unsupported(format!("no regular expression for the path has the group {group}"))
            }
            _ => Ok(self),
        }
    }
}

fn rewrite(pattern: &str, replacement: &str, redirect: Option<u16>) -> Option<String> {
    let redirect = redirect.map(|status| status.to_string());
    filter(
        "RegexRewrite",
        map([
            ("pattern", Some(quoted(pattern))),
            ("replacement", Some(quoted(replacement))),
            ("redirect", redirect),
        ]),
    )
}

/// Anchors `pattern` so that it matches the whole path.
fn whole(pattern: &str) -> String {
    format!("^{pattern}$")
}

fn path_change(change: &PathChange) -> Vec<Option<String>> {
    let literal = |text: &str| template(&Text::literal(text).0, url_text);
    vec![match change {
        PathChange::Unchanged => None,
        PathChange::ReplaceAll { first, old, new } => {
            let (pattern, replacement) = (quoted(&escape(old)), quoted(&literal(new)));
            let settings = format!("{{pattern: {pattern}, replacement: {replacement}, all: true}}");
            return [path_change(first), vec![filter("RegexRewrite", settings)]].concat();
        }
        PathChange::Prefix { from, to } => {
            rewrite(&format!("(?i)^{}", encoded::literal(from)), &literal(to), None)
        }
        PathChange::Constant(path) => rewrite("^.*$", &literal(path), None),
        PathChange::Pattern(pattern, target) => {
            rewrite(&whole(pattern), &template(&target.0, url_text), None)
        }
    }]
}

fn redirect(status: u16, target: &Text, pattern: Option<&str>) -> Option<String> {
    let pattern = pattern.filter(|_| target.0.iter().any(|it| matches!(it, Piece::Capture(_))));
    // The filter appends the request's query, unless the replacement ends with a question mark.
    let replacement = match target.0.strip_suffix(&[Piece::Query]) {
        Some(before) if !template(before, url_text).contains('?') => template(before, url_text),
        _ => template(&target.0, url_text) + "?",
    };
    rewrite(&whole(pattern.unwrap_or(".*")), &replacement, Some(status))
}

/// Formats a header value in Corelane's template syntax.
fn header_template(value: &Text) -> String {
    match &value.0[..] {
        [start @ .., Piece::Path, Piece::Query] => template(start, header_text) + "${request.uri}",
        [start @ .., Piece::Query] => template(start, header_text) + "${search}",
        pieces => template(pieces, header_text),
    }
}

/// Converts header changes into three YAML fragments: a header modifier for the constant values,
/// the templates that set headers, and the templates that add headers.
fn header_changes(changes: &[HeaderChange]) -> (String, String, String) {
    let [mut set, mut add, mut remove, mut set_templates, mut add_templates] =
        [const { Vec::new() }; 5];
    let pair = |name: &str, value: &str| {
        map([("name", Some(quoted(name))), ("value", Some(quoted(value.trim())))])
    };
    for change in changes {
        let (name, value, constants, templates) = match change {
            HeaderChange::Remove(name) => (name, &Text::default(), &mut set, &mut set_templates),
            HeaderChange::Set(name, value) => (name, value, &mut set, &mut set_templates),
            HeaderChange::Add(name, value) => (name, value, &mut add, &mut add_templates),
        };
        match value.constant().map(str::trim).filter(|_| !name.eq_ignore_ascii_case("host")) {
            Some("") => remove.push(quoted(name)),
            Some(value) => constants.push(pair(name, &header_text(value))),
            None => templates.push(pair(name, &header_template(value))),
        }
    }
    (
        map([("set", Some(list(set))), ("add", Some(list(add))), ("remove", Some(list(remove)))]),
        list(set_templates),
        list(add_templates),
    )
}

fn static_files(files: &Files, cache_control: &[String]) -> Option<String> {
    let index = files.index.iter().filter(|it| {
        !it.contains(['/', '$']) && !it.starts_with('.') && files.index != ["index.html"]
    });
    let settings = map([
        ("root", Some(quoted(&files.root))),
        ("index", Some(list(index.map(|it| quoted(it))))),
        ("fallback", files.fallback.as_deref().map(quoted)),
        ("next", files.next.as_ref().map(|_| "true".into())),
        ("cacheControl", (!cache_control.is_empty()).then(|| quoted(&cache_control.join(", ")))),
    ]);
    filter("StaticFiles", settings)
}

fn request_options(action: &Action, has_backend: bool) -> Option<String> {
    let flag = |is_set: bool| (has_backend && is_set).then(|| "true".into());
    let settings = map([
        ("maxBodySize", action.max_body_bytes.map(|it| it.to_string())),
        // Both servers forward a path that they do not change as it was sent.
        ("preservePath", flag(action.path == PathChange::Unchanged)),
        ("dropUnderscoreHeaders", flag(action.drops_underscore_headers)),
    ]);
    filter("RequestOptions", settings)
}

/// The filters of an action, in the order in which they must run.
pub(super) fn filters(action: &Action) -> Vec<String> {
    let mut response_headers = action.response_headers.clone();
    let mut own_type = None;
    if matches!(action.handler, Handler::Respond { .. }) {
        for change in
            response_headers.extract_if(.., |it| it.name().eq_ignore_ascii_case("content-type"))
        {
            if let HeaderChange::Set(_, value) | HeaderChange::Add(_, value) = change {
                own_type = value.constant().map(header_text);
            }
        }
    }
    // Clients must not keep the error for a missing file.
    let mut cache_control: Vec<String> = Vec::new();
    response_headers.retain(|change| {
        let (HeaderChange::Set(name, value) | HeaderChange::Add(name, value)) = change else {
            return true;
        };
        let is_moved = matches!(action.handler, Handler::Files(_))
            && name.eq_ignore_ascii_case("cache-control");
        let moved = value.constant().map(str::trim).filter(|it| is_moved && !it.is_empty());
        cache_control.extend(moved.map(header_text));
        moved.is_none()
    });
    let has_backend =
        matches!(&action.handler, Handler::Proxy(_) | Handler::Files(Files { next: Some(_), .. }));
    let (request, request_templates, _) =
        header_changes(if has_backend { &action.request_headers } else { &[] });
    let (response, response_templates, added_templates) = header_changes(&response_headers);
    let compression = action.compression.as_ref().map(|it| {
        map([
            ("encodings", Some(list(it.encodings.iter().map(|it| quoted(it))))),
            ("minSize", Some(it.min_bytes.to_string())),
            ("types", Some(list(it.types.iter().map(|it| quoted(it))))),
        ])
    });
    let pages = action.error_pages.iter().map(|page| {
        let content = match &page.content {
            Page::File(path) => ("file", Some(quoted(path))),
            Page::Body(text) => ("body", Some(quoted(text))),
        };
        map([("statuses", Some(list(page.statuses.iter().map(u16::to_string)))), content])
    });
    let intercepts =
        (action.intercepts_errors && !action.error_pages.is_empty()).then(|| "true".into());
    let mut all = vec![
        request_options(action, has_backend),
        filter("RequestHeaderModifier", request),
        filter("ResponseHeaderModifier", response),
        filter(
            "HeaderTemplate",
            map([
                ("request", Some(request_templates)),
                ("response", Some(response_templates)),
                ("addResponse", Some(added_templates)),
            ]),
        ),
        compression.and_then(|it| filter("Compression", it)),
        filter("ErrorPages", map([("pages", Some(list(pages))), ("backendErrors", intercepts)])),
    ];
    match &action.handler {
        Handler::Proxy(_) => all.extend(path_change(&action.path)),
        Handler::Files(files) => {
            all.extend(path_change(&action.path));
            all.push(static_files(files, &cache_control));
        }
        Handler::Redirect { status, target, pattern } => {
            all.push(redirect(*status, target, pattern.as_deref()))
        }
        Handler::Respond { status, body, content_type } => {
            let body = Some(body).filter(|it| !it.is_empty() && !matches!(status, 204 | 205 | 304));
            let content_type = own_type.as_deref().or(content_type.as_deref()).map(quoted);
            let settings = [
                ("status", Some(status.to_string())),
                ("body", body.map(|it| quoted(it))),
                ("contentType", content_type),
            ];
            all.push(filter("DirectResponse", map(settings)));
        }
    }
    all.into_iter().flatten().collect()
}
