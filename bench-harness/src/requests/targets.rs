//! The file of `--targets`: vegeta's HTTP format, its JSON format, or a list of URLs.

use std::collections::BTreeMap;
use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde::Deserialize;

use super::{Entry, excerpt, json_reason, read_text, split_url};
use crate::clients::http::Request;
use crate::files::Files;
use crate::{template, units};

/// A malformed line of a targets file.
#[derive(Debug, thiserror::Error)]
#[error("line {line}: {reason}")]
struct LineError {
    line: usize,
    reason: String,
}

/// The options that apply to all requests of a targets file.
pub(crate) struct Defaults {
    /// The method and the body of the requests that name none.
    pub(crate) request: Request,
    /// Whether `--template` is set.
    pub(crate) has_placeholders: bool,
}

impl Defaults {
    fn entry(&self, method: Option<&str>, url: &str) -> Result<Entry, String> {
        if self.has_placeholders {
            template::check_origin(url).map_err(|error| error.to_string())?;
        }
        let mut entry = Entry::new(method.unwrap_or(&self.request.method), url)?;
        entry.request.body.clone_from(&self.request.body);
        Ok(entry)
    }

    fn validate(&self, entry: &Entry) -> Result<(), String> {
        if entry.weight == 0 {
            return Err("expected a weight of at least 1".into());
        }
        let request = &entry.request;
        match self.has_placeholders {
            true => Request { path: template::mask(&request.path), ..request.clone() }.validate(),
            false => request.validate(),
        }
    }
}

/// Reads the requests of a targets file.
///
/// # Errors
/// Returns a message that names the file and the malformed line.
pub(crate) fn read(files: &Files, path: &Path, defaults: &Defaults) -> Result<Vec<Entry>, String> {
    let wrong = |reason: String| format!("--targets {}: {reason}", path.display());
    let read_body = |name: &str| {
        let beside = path.with_file_name(name);
        let body = files.read(Path::new(name)).or_else(|_| files.read(&beside));
        body.map(|body| body.to_vec()).map_err(|error| format!("@{name}: {error}"))
    };
    let text = read_text(files, path).map_err(wrong)?;
    let entries = parse(&text, defaults, read_body).map_err(|error| wrong(error.to_string()))?;
    if entries.is_empty() {
        return Err(wrong("the file has no requests".into()));
    }
    Ok(entries)
}

fn parse(
    text: &str,
    defaults: &Defaults,
    read_body: impl Fn(&str) -> Result<Vec<u8>, String>,
) -> Result<Vec<Entry>, LineError> {
    let is_content = |line: &&str| !line.is_empty() && !line.starts_with('#');
    if text
        .lines()
        .map(str::trim)
        .find(is_content)
        .is_some_and(|line| line.starts_with(['{', '[']) && !line.starts_with("{{"))
    {
        return parse_json(text, defaults);
    }
    let (mut entries, mut is_in_block) = (Vec::new(), false);
    for (line, number) in text.lines().map(str::trim).zip(1..) {
        is_in_block &= !line.is_empty();
        if is_content(&line) {
            is_in_block = parse_line(line, &mut entries, is_in_block, defaults, &read_body)
                .map_err(|reason| LineError { line: number, reason })?;
        }
    }
    Ok(entries)
}

/// Parses one line of a `--targets` file: a request line, a bare URL, or a header or `@FILE` body
/// that belongs to the previous request.
///
/// Headers and bodies are allowed only if `is_in_block`, that is, if no blank line has followed the
/// last request line. Returns the value of `is_in_block` for the next line.
fn parse_line(
    line: &str,
    entries: &mut Vec<Entry>,
    is_in_block: bool,
    defaults: &Defaults,
    read_body: impl Fn(&str) -> Result<Vec<u8>, String>,
) -> Result<bool, String> {
    if line.contains('\u{fffd}') {
        return Err("expected text in UTF-8".into());
    }
    let (weight, rest) = units::weighted(line);
    let (first, second) = rest.split_once(char::is_whitespace).unwrap_or((rest, ""));
    let is_header = first.split_once(':').is_some_and(|(_, value)| !value.starts_with("//"));
    let has_scheme =
        first.split_once(':').is_some_and(|(name, _)| name.starts_with("http")) && !is_header;
    let is_bare_url = split_url(first).is_some() || (defaults.has_placeholders && has_scheme);
    let entry = match (entries.last_mut().filter(|_| is_in_block), line.strip_prefix('@')) {
        (Some(previous), Some(file)) => {
            previous.request.body = read_body(file.trim())?;
            return Ok(true);
        }
        _ if is_bare_url => defaults.entry(None, rest)?,
        (Some(previous), _) if is_header => {
            previous.request.headers.extend((!is_framing(line)).then(|| line.into()));
            return defaults.validate(previous).map(|()| true);
        }
        _ if !second.is_empty() && !is_header => {
            let url = second.trim().trim_end_matches(" HTTP/1.1");
            defaults.entry(Some(first), url)?
        }
        _ => {
            return Err(format!(
                "expected a URL, or METHOD URL followed by headers and @FILE, and found {:?}",
                excerpt(line)
            ));
        }
    };
    let entry = Entry { weight, ..entry };
    defaults.validate(&entry)?;
    entries.push(entry);
    Ok(!is_bare_url)
}

/// Whether a header line states the body's framing. Such lines are often copied from another
/// request, so the length is always computed instead.
pub(crate) fn is_framing(header: &str) -> bool {
    let name = header.split(':').next().unwrap_or_default();
    ["content-length", "transfer-encoding"].iter().any(|it| name.eq_ignore_ascii_case(it))
}

/// A request in vegeta's JSON format, with a name and a weight.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct JsonTarget {
    method: Option<String>,
    url: String,
    #[serde(alias = "headers")]
    header: Option<BTreeMap<String, HeaderValues>>,
    /// The request body in Base64.
    body: Option<String>,
    name: Option<String>,
    weight: Option<f64>,
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a string or a list of strings as the value of a header")]
enum HeaderValues {
    One(String),
    Several(Vec<String>),
}

impl JsonTarget {
    fn into_entry(self, defaults: &Defaults) -> Result<Entry, String> {
        let mut entry = defaults.entry(self.method.as_deref(), &self.url)?;
        for (name, values) in self.header.unwrap_or_default() {
            let values = match values {
                HeaderValues::One(value) => vec![value],
                HeaderValues::Several(values) => values,
            };
            let headers = values.iter().map(|value| format!("{name}: {value}"));
            entry.request.headers.extend(headers.filter(|header| !is_framing(header)));
        }
        if let Some(body) = self.body {
            entry.request.body =
                BASE64_STANDARD.decode(body).map_err(|_| "expected the body in Base64")?;
        }
        let weight = self.weight.unwrap_or(1.0);
        if f64::from(weight as u32) != weight {
            return Err(format!("expected a whole weight of at least 1, and found {weight}"));
        }
        let name = self.name.filter(|name| !name.is_empty());
        let entry = Entry { weight: weight as u32, name, ..entry };
        defaults.validate(&entry).map(|()| entry)
    }
}

/// Parses JSON objects, which may span lines or be the elements of an array.
fn parse_json(text: &str, defaults: &Defaults) -> Result<Vec<Entry>, LineError> {
    let (mut entries, mut rest) = (Vec::new(), text);
    loop {
        rest = rest.trim_start_matches(|c: char| c.is_whitespace() || "[,]".contains(c));
        if rest.starts_with('#') {
            rest = rest.split_once('\n').map_or("", |(_, after)| after);
            continue;
        }
        let mut stream = serde_json::Deserializer::from_str(rest).into_iter::<JsonTarget>();
        let Some(target) = stream.next() else { return Ok(entries) };
        let entry =
            target.map_err(|error| json_reason(&error)).and_then(|it| it.into_entry(defaults));
        entries.push(entry.map_err(|reason| LineError {
            line: 1 + text[..text.len() - rest.len()].matches('\n').count(),
            reason,
        })?);
        rest = &rest[stream.byte_offset()..];
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe(text: &str) -> Result<Vec<String>, String> {
        describe_with(text, "GET", "")
    }

    fn describe_with(text: &str, method: &str, body: &str) -> Result<Vec<String>, String> {
        let request = Request { method: method.into(), body: body.into(), ..Request::default() };
        let defaults = Defaults { request, has_placeholders: text.contains("{{") };
        let entries = parse(text, &defaults, |name| Ok(name.into())).map_err(|e| e.to_string())?;
        let describe = |Entry { weight, request, .. }: &Entry| {
            let (headers, body) =
                (request.headers.join("|"), String::from_utf8_lossy(&request.body));
            format!("{weight} {} {} {headers} {body}", request.method, request.path)
                .trim()
                .to_owned()
        };
        Ok(entries.iter().map(describe).collect())
    }

    #[test]
    fn the_format_is_detected() {
        let expected = ["1 POST /a?b=c Referer: http://x/ hi", "3 GET /"];
        for text in [
            "# comment\nPOST http://h/a?b=c\nReferer: http://x/\n@hi\n\n3=GET http://h\n",
            "POST\t/a?b=c\n Referer: http://x/\nContent-Length: 1\n@hi\n3=http://h/#top",
            r#"{"method":"POST","url":"http://h/a?b=c","header":{"Referer":["http://x/"]},"body":"aGk="}
               {"url":"http://h","weight":3,"name":"home","body":null}"#,
            r#"[{"method":"POST","url":"/a?b=c","header":{"Referer":"http://x/"},"body":"aGk="},
                {"url":"/",
                 "weight":3}]"#,
        ] {
            assert_eq!(describe(text).unwrap(), expected, "{text}");
        }
    }

    #[test]
    fn the_method_and_the_body_of_the_options_are_defaults_in_all_formats() {
        for text in [
            "/a\nPOST /b\nPOST /c\n@hi",
            r#"{"url":"/a"} {"url":"/b","method":"POST"} {"url":"/c","method":"POST","body":"aGk="}"#,
        ] {
            let expected = ["1 PUT /a  x", "1 POST /b  x", "1 POST /c  hi"];
            assert_eq!(describe_with(text, "PUT", "x").unwrap(), expected, "{text}");
        }
    }

    #[test]
    fn placeholders_may_have_spaces_and_may_not_name_the_server() {
        assert_eq!(describe("GET /{{a b}}\nA: {{ c }}").unwrap(), ["1 GET /{{a b}} A: {{ c }}"]);
        for text in ["GET http://{{a}}/", "http://h:{{a}}/", r#"{"url":"http://h:{{a}}"}"#] {
            assert!(describe(text).unwrap_err().contains("{{a}} is in the URL's host"), "{text}");
        }
    }

    #[test]
    fn a_malformed_line_is_named() {
        for bad in [
            "GET",
            "GET ftp://h/",
            "not a url",
            "ftp://h/",
            "h:80/a",
            "http://h:x/",
            "A: b",
            "/a b",
            "0=/",
            "http://",
        ] {
            let error = describe(&format!("/\n\n{bad}\n/")).unwrap_err();
            assert!(error.starts_with("line 3: "), "{bad}: {error}");
        }
        for bad in [r#""weight":0}"#, r#""weight":-1}"#, r#""body":"?"}"#, r#""wieght":1}"#, ""] {
            let text = format!("{{\"url\":\"/\"}}\n{{\"url\":\"/\",{bad}\n{{\"url\":\"/\"}}");
            assert!(describe(&text).unwrap_err().starts_with("line 2: "), "{bad}");
        }
    }
}
