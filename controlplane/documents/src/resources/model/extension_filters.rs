//! The filters that Corelane adds to those of the Gateway API, and HTTPFilter.

use base::time::Nanos;
use routing::config::extension_filters::{
    BodyBuffering, BodySpooling, Cache, Compression, DirectResponse, Encoding, ErrorPage,
    ErrorPages, FileAccess, HeaderTemplate, IgnoredQuery, PageSource, PathDecoding, RegexRewrite,
    RequestOptions, StaticFiles,
};
use routing::config::filters::Filter;
use routing::config::reroute_filters::Visibility;
use routing::config::route_path;
use routing::config::template::{Part, Template, Variable};
use routing::route::rewrite::CapturePattern;

use super::filters::{self, check_name, is_true, redirect_status, statuses, text, texts};
use super::{Id, ModelReader, Value, header_rules, reroute_filters};
use crate::resources::formats::{bytes, duration};
use crate::resources::tree::{Node, shortened};

const DEFAULT_BUFFER_BYTES: u64 = 1 << 20;
/// A body is copied to its backend in one step, which must stay short.
const MAX_BUFFER_BYTES: u64 = 16 << 20;
const DEFAULT_BUFFER_TIMEOUT: Nanos = Nanos(300 * Nanos::SECOND.0);
const DEFAULT_SPOOL_BYTES: u64 = 1 << 30;

/// An HTTPFilter document: a filter that routes refer to with an ExtensionRef.
#[derive(Clone, Debug)]
pub struct HttpFilter {
    /// The HTTPFilter's namespace and name.
    pub id: Id,
    /// The filter defined in the HTTPFilter's `spec`.
    pub filter: Filter,
}

pub(super) fn read_document(
    id: Id,
    document: &Node,
    reader: &mut ModelReader<'_>,
) -> Option<HttpFilter> {
    let filter = filters::filter("spec", document.get("spec")?, &[], reader)?;
    Some(HttpFilter { id, filter })
}

/// Reads the settings of one of Corelane's own route filters. `field` is the key of the settings,
/// such as `cache`, which selects the filter type. Returns `None` if they are invalid.
pub(super) fn read(
    field: &str,
    path: &str,
    node: &Node,
    reader: &mut ModelReader<'_>,
) -> Option<Filter> {
    Some(match field {
        "cache" => Filter::Cache(cache(path, node, reader)),
        "compression" => Filter::Compression(compression(node)),
        "directResponse" => Filter::DirectResponse(direct_response(path, node, reader)),
        "enqueue" => Filter::Enqueue(super::enqueue::read(path, node, reader)?),
        "errorPages" => Filter::ErrorPages(error_pages(path, node, reader)),
        "headerTemplate" => Filter::HeaderTemplate(HeaderTemplate {
            request: templates(path, node, "request", reader),
            response: templates(path, node, "response", reader),
            added_response: templates(path, node, "addResponse", reader),
        }),
        "headerRules" => Filter::HeaderRules(header_rules::read(path, node, reader)),
        "regexRewrite" => Filter::RegexRewrite(regex_rewrite(path, node, reader)?),
        "requestOptions" => Filter::RequestOptions(RequestOptions {
            max_body_bytes: body_limit(node, "maxBodySize"),
            max_chunked_body_bytes: body_limit(node, "maxChunkedBodySize"),
            limit_status: node.get("limitStatus").and_then(|it| it.whole()?.try_into().ok()),
            preserves_path: is_true(node, "preservePath"),
            path_decoding: match node.get("decodePath").and_then(Node::text) {
                Some("ForMatching") => PathDecoding::ForMatching,
                Some("Always") => PathDecoding::Always,
                _ => PathDecoding::Never,
            },
            drops_underscore_headers: is_true(node, "dropUnderscoreHeaders"),
            omits_response_via: is_true(node, "omitResponseVia"),
            redacted_query: texts(node, "redactQuery"),
            visibility: match node.get("visibility").and_then(Node::text) {
                Some("Internal") => Visibility::Internal,
                Some("Named") => Visibility::Named,
                _ => Visibility::Public,
            },
            continues_after_denial: is_true(node, "continueAfterDenial"),
            follows_accel_redirect: is_true(node, "accelRedirect"),
            is_client_path_only: is_true(node, "clientPathOnly"),
            buffering: node.get("bufferBody").map(|it| buffering(path, it, reader)),
            spooling: node.get("spool").map(spooling),
        }),
        "reroute" => Filter::Reroute(reroute_filters::reroute(path, node, reader)?),
        "tryFiles" => Filter::TryFiles(reroute_filters::try_files(path, node, reader)?),
        "errorRoutes" => Filter::ErrorRoutes(reroute_filters::error_routes(path, node, reader)),
        "staticFiles" => Filter::StaticFiles(static_files(path, node, reader)?),
        "fastCGI" => Filter::FastCgi(super::fastcgi::read(path, node, reader)?),
        "lua" => Filter::Lua(super::lua_filter::read(path, node, reader)),
        other => unreachable!("{other} has a schema and no reader"),
    })
}

pub(super) fn size(node: &Node, field: &str) -> Option<u64> {
    let node = node.get(field)?;
    node.text().map_or_else(|| node.whole(), bytes)
}

fn body_limit(node: &Node, field: &str) -> Option<u64> {
    size(node, field).map(|bytes| if bytes == 0 { u64::MAX } else { bytes })
}

pub(super) fn buffering(path: &str, node: &Node, reader: &mut ModelReader<'_>) -> BodyBuffering {
    let max_bytes = size(node, "maxSize").unwrap_or(DEFAULT_BUFFER_BYTES);
    let timeout = text(node, "timeout").and_then(|it| duration(&it));
    if !(1..=MAX_BUFFER_BYTES).contains(&max_bytes) {
        reader.error(node.at, format!("{path}.bufferBody.maxSize: expected 1 byte to 16mb"));
    }
    if timeout == Some(Nanos(0)) {
        reader.error(node.at, format!("{path}.bufferBody.timeout: expected more than 0"));
    }
    BodyBuffering { max_bytes, timeout_ns: timeout.unwrap_or(DEFAULT_BUFFER_TIMEOUT).0 }
}

fn spooling(node: &Node) -> BodySpooling {
    let limit = |switch: &str, size: &str| {
        let is_on = node.get(switch).is_none() || is_true(node, switch);
        is_on.then(|| body_limit(node, size).unwrap_or(DEFAULT_SPOOL_BYTES))
    };

    BodySpooling {
        max_request_bytes: limit("requests", "maxRequestSize"),
        max_response_bytes: limit("responses", "maxResponseSize"),
    }
}

fn cache(path: &str, node: &Node, reader: &mut ModelReader<'_>) -> Cache {
    let mut cache = Cache::default();
    if let Some(ignored) = node.get("ignoreQuery") {
        match &ignored.value {
            Value::Bool(false) => {}
            Value::Bool(true) => cache.ignored_query = IgnoredQuery::All,
            Value::List(_) if ignored.items().iter().all(|name| name.text().is_some()) => {
                cache.ignored_query = IgnoredQuery::Names(texts(node, "ignoreQuery"));
            }
            _ => reader.error(ignored.at, format!("{path}.ignoreQuery: expected true, false, or a list of names as in [utm_source]")),
        }
    }
    let default_ttl = text(node, "defaultTTL").and_then(|it| duration(&it));
    Cache {
        default_ttl_ms: default_ttl.map(|it| it.0 / 1_000_000).filter(|ms| *ms > 0),
        default_ttl_statuses: statuses(node, "defaultTTLStatuses"),
        uncacheable_headers: texts(node, "uncacheableHeaders"),
        max_object_bytes: size(node, "maxObjectSize").unwrap_or(cache.max_object_bytes),
        ignores_removed_headers: is_true(node, "ignoreRemovedHeaders"),
        shares_s_maxage: is_true(node, "shareSMaxAge"),
        ..cache
    }
}

fn encodings(node: &Node, field: &str) -> Vec<Encoding> {
    let named = |name: &String| Encoding::ALL.into_iter().find(|it| it.name() == name);
    texts(node, field).iter().filter_map(named).collect()
}

fn compression(node: &Node) -> Compression {
    let (default, encodings) = (Compression::default(), encodings(node, "encodings"));
    Compression {
        encodings: if encodings.is_empty() { default.encodings } else { encodings },
        min_bytes: size(node, "minSize").unwrap_or(default.min_bytes),
        types: texts(node, "types"),
    }
}

fn direct_response(path: &str, node: &Node, reader: &mut ModelReader<'_>) -> DirectResponse {
    let status = reader.number(node, "status").map_or(200, |status| status.value as u16);
    let body = text(node, "body").unwrap_or_default();
    if matches!(status, 204 | 205 | 304) && !body.is_empty() {
        reader.error(node.at, format!("{path}.body: a response with status {status} has none"));
    }
    DirectResponse { status, body, content_type: text(node, "contentType") }
}

fn error_pages(path: &str, node: &Node, reader: &mut ModelReader<'_>) -> ErrorPages {
    let mut pages = Vec::new();
    for (n, page) in node.get("pages").map_or(&[][..], Node::items).iter().enumerate() {
        let source = match (page.get("body"), page.get("file")) {
            (Some(_), None) => text(page, "body").map(PageSource::Text),
            (None, Some(_)) => text(page, "file").map(PageSource::File),
            _ => {
                reader.error(page.at, format!("{path}.pages[{n}]: expected either body or file"));
                None
            }
        };
        let (statuses, content_type) = (statuses(page, "statuses"), text(page, "contentType"));
        pages.extend(source.map(|source| ErrorPage { statuses, source, content_type }));
    }
    ErrorPages { pages, replaces_backend_errors: is_true(node, "backendErrors") }
}

pub(super) fn templates(
    path: &str,
    node: &Node,
    field: &str,
    reader: &mut ModelReader<'_>,
) -> Vec<(String, Template)> {
    let mut headers = Vec::new();
    for (n, header) in node.get(field).map_or(&[][..], Node::items).iter().enumerate() {
        let path = format!("{path}.{field}[{n}]");
        let (Some(name), Some(value)) = (text(header, "name"), header.get("value")) else {
            continue;
        };
        if !(field.starts_with("request") && name.eq_ignore_ascii_case("host")) {
            check_name(&format!("{path}.name"), header, &name, reader);
        }
        let source = value.text().unwrap_or_default();
        if let Some(variable) = nginx_variable(&source.replace("$$", "")) {
            let text = format!("{path}.value: {variable} stays as it is; a variable needs braces");
            reader.warning(value.at, text);
        }
        match Template::parse(source, None) {
            Ok(template) => headers.push((name, template)),
            Err(error) => reader.error(value.at, format!("{path}.value: {error}")),
        }
    }
    headers
}

/// The first word of `text` that looks like a variable of nginx, such as `$remote_addr`.
pub(super) fn nginx_variable(text: &str) -> Option<&str> {
    text.match_indices('$').find_map(|(at, _)| {
        let name = text[at + 1..].bytes().take_while(|it| it.is_ascii_lowercase() || *it == b'_');
        let len = name.count();
        (len >= 3).then(|| &text[at..=at + len])
    })
}

fn regex_rewrite(path: &str, node: &Node, reader: &mut ModelReader<'_>) -> Option<RegexRewrite> {
    let redirect = redirect_status(path, node, "redirect", reader);
    let (pattern, source) = (node.get("pattern")?, node.get("replacement")?);
    let compiled = CapturePattern::new(pattern.text()?).inspect_err(|reason| {
        let text = shortened(pattern.text().unwrap_or_default());
        reader.error(pattern.at, format!("{path}.pattern: '{text}' is {reason}"));
    });
    let (compiled, whole) = (compiled.ok()?, source.text()?);
    let mut fail =
        |problem: String| reader.error(source.at, format!("{path}.replacement: {problem}"));
    if let Some(variable) = nginx_variable(&whole.replace("$$", "")) {
        fail(format!("expected $1, ${{name}} or $$, not {variable}"));
    }
    // As in nginx, a ? at the end drops the query of the request.
    let kept = whole.strip_suffix('?').unwrap_or(whole);
    let (new_path, query) = kept.split_once('?').map_or((kept, None), |(a, b)| (a, Some(b)));
    let mut parse =
        |text| Template::parse(text, Some(&compiled)).map_err(|it| fail(it.to_string()));
    let (replacement, query) = (parse(new_path).ok()?, query.map(parse).transpose().ok()?);
    if redirect.is_none() && (replacement.is_url() || whole.contains('#')) {
        fail("a URL or a fragment needs redirect".into());
    }
    let replaces_all = is_true(node, "all");
    if replaces_all && replacement.is_url() {
        fail("a URL cannot replace all matches".into());
    }
    let splits_request_uri = is_true(node, "splitRequestURI");
    if splits_request_uri && replacement.0.last() != Some(&Part::Variable(Variable::RequestUri)) {
        fail("splitRequestURI needs ${request.uri} at the end of the path".into());
    }
    let (pattern, keeps_query) = (pattern.text()?.to_owned(), kept.len() == whole.len());
    Some(RegexRewrite {
        pattern,
        replacement,
        query,
        keeps_query,
        replaces_all,
        splits_request_uri,
        redirect,
    })
}

fn static_files(path: &str, node: &Node, reader: &mut ModelReader<'_>) -> Option<StaticFiles> {
    let mut files = StaticFiles::new(text(node, "root")?);
    if let Some(index) = node.get("index") {
        let is_list = matches!(index.value, Value::List(_));
        let items = if is_list { index.items() } else { std::slice::from_ref(index) };
        let is_name = |name: &&str| !name.contains(['/', '\0']) && !name.starts_with('.');
        let names = items.iter().map(|item| item.text().filter(is_name).map(str::to_owned));
        match names.collect::<Option<Vec<_>>>() {
            Some(names) => files.index = names.into_iter().filter(|it| !it.is_empty()).collect(),
            None => reader.error(
                index.at,
                format!("{path}.index: expected a name as in index.html, or a list of names"),
            ),
        }
    }
    if node.get("precompressed").is_some() {
        files.precompressed = encodings(node, "precompressed");
    }
    if let Some(pattern) = node.get("hidePattern") {
        let source = pattern.text()?;
        if let Err(reason) = CapturePattern::new(source) {
            let source = shortened(source);
            reader.error(pattern.at, format!("{path}.hidePattern: '{source}' is {reason}"));
        }
        files.hidden_pattern = Some(source.into());
    }
    let media_type = |entry: &Node| {
        let name = text(entry, "type").unwrap_or_default();
        texts(entry, "extensions").into_iter().map(move |extension| (extension, name.clone()))
    };
    Some(StaticFiles {
        access: file_access(node),
        media_types: (node.get("mediaTypes"))
            .map(|list| list.items().iter().flat_map(media_type).collect()),
        default_media_type: text(node, "defaultMediaType"),
        directory_status: reader.number(node, "directoryStatus").map(|it| it.value as u16),
        strip_prefix: text(node, "stripPrefix")
            .and_then(|it| normal_prefix(&it))
            .unwrap_or_default(),
        fallback: text(node, "fallback"),
        continues: is_true(node, "next"),
        cache_control: text(node, "cacheControl"),
        ..files
    })
}

pub(super) fn file_access(node: &Node) -> FileAccess {
    FileAccess { link_targets: texts(node, "followLinks"), hidden: texts(node, "hide") }
}

/// Normalizes a path prefix and strips its trailing slashes, as [`StaticFiles::strip_prefix`]
/// requires. `None` if the path is invalid.
pub(super) fn normal_prefix(prefix: &str) -> Option<String> {
    Some(route_path(prefix).ok()?.trim_end_matches('/').to_owned())
}
