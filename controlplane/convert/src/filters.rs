//! Writes the HTTPRoute filters of a converted rule, each as one line of YAML.

use routing::config::header_rules::HeaderAction;

use super::encoded;
use super::file_root::FileRoot;
use super::header_filters::{self, conditions};
use super::headers::rule;
use super::model::{Action, Cache, Compression, Files, Handler, HeaderChange, Headers, Options};
use super::path_change::{ANY_PATH, PathChange};
use super::path_set::{encode, escape};
use super::steps::{ErrorRoute, ErrorRoutes, ErrorStatus, Found, Step, Target, TryFiles};
use super::text::{REQUEST_URI, Template, header_text, syntax, tests_target, url_text};
use super::yaml::{filled, filter, flag, list, map, numbers, quoted, texts};

type Fields = Vec<(&'static str, Option<String>)>;

fn rewrite(change: &PathChange, redirect: Option<u16>) -> Option<String> {
    let literal = |text: &str| syntax(&Template::literal(text).0, url_text);
    let (pattern, replacement) = match change {
        PathChange::Unchanged => return None,
        PathChange::ReplaceAll { old, new } => (escape(&encode(old)), literal(new)),
        PathChange::Prefix { from, to } => {
            (format!("(?i)^{}", encoded::literal(from)), literal(to))
        }
        PathChange::StripSuffix(suffix) => (format!("{suffix}$"), String::new()),
        PathChange::Constant(path) => (ANY_PATH.into(), literal(path)),
        // The filter appends the request's query, unless the replacement ends with a question mark.
        PathChange::Pattern { pattern, target, keeps_query } => {
            (pattern.clone(), syntax(&target.0, url_text) + if *keeps_query { "" } else { "?" })
        }
    };
    let ends_with_request_uri = matches!(change, PathChange::Pattern { target, .. } if target.0.last() == Some(&REQUEST_URI));
    let settings = [
        ("pattern", Some(quoted(&pattern))),
        ("replacement", Some(quoted(&replacement))),
        ("all", flag(matches!(change, PathChange::ReplaceAll { .. }))),
        ("splitRequestURI", flag(ends_with_request_uri)),
        ("redirect", redirect.map(|status| status.to_string())),
    ];
    filter("RegexRewrite", map(settings))
}

fn target(target: &Target) -> (&'static str, Option<String>) {
    match target {
        Target::Path(text) => ("path", Some(quoted(&syntax(text.parts(), url_text)))),
        Target::Rule(name) => ("rule", Some(quoted(name))),
        Target::Status(status) => ("status", Some(status.to_string())),
    }
}

fn root(FileRoot { dir, strip_prefix, link_targets }: &FileRoot) -> Fields {
    vec![
        ("root", Some(quoted(dir))),
        ("stripPrefix", Some(strip_prefix).filter(|it| !it.is_empty()).map(|it| quoted(it))),
        ("followLinks", texts(link_targets)),
    ]
}

fn try_files(it: &TryFiles) -> Option<String> {
    let settings = [
        ("pattern", it.pattern.as_deref().map(quoted)),
        ("when", conditions(&it.when)),
        ("paths", filled(it.paths.iter().map(|path| quoted(&syntax(&path.0, url_text))))),
        ("reroute", flag(it.found == Found::Reroute)),
        ("keepPath", flag(it.found == Found::Continue)),
        ("keepSlashes", flag(it.keeps_slashes)),
        ("otherwise", it.otherwise.as_ref().map(|it| map([target(it)]))),
    ];
    filter("TryFiles", map(root(&it.root).into_iter().chain(settings)))
}

fn step(step: &Step) -> Option<String> {
    match step {
        Step::Rewrite(change) => rewrite(change, None),
        Step::Jump(when, name) => {
            filter("Reroute", map([("when", conditions(when)), ("rule", Some(quoted(name)))]))
        }
        Step::TryFiles(it) => try_files(it),
    }
}

fn error_routes(errors: &ErrorRoutes) -> Option<String> {
    let route = |it: &ErrorRoute| {
        let status = match it.status {
            ErrorStatus::Original => None,
            ErrorStatus::Target => Some("Target".into()),
            ErrorStatus::Fixed(status) => Some(status.to_string()),
        };
        map([
            ("statuses", numbers(&it.statuses)),
            target(&it.target),
            ("status", status),
            ("keepMethod", flag(it.keeps_method)),
            ("resendBody", flag(it.keeps_method)),
        ])
    };
    let settings = [
        ("routes", Some(filled(errors.routes.iter().map(route))?)),
        ("backendErrors", flag(errors.includes_backends)),
        ("recursive", flag(errors.is_recursive)),
    ];
    filter("ErrorRoutes", map(settings))
}

fn static_files(files: &Files) -> Option<String> {
    let media_types = |all: &Vec<(String, String)>| {
        list(all.chunk_by(|a, b| a.1 == b.1).map(|same| {
            let extensions = filled(same.iter().map(|(extension, _)| quoted(extension)));
            map([("type", Some(quoted(&same[0].1))), ("extensions", extensions)])
        }))
    };
    let settings = [
        ("index", Some(texts(&files.index).unwrap_or("''".into()))),
        ("directoryStatus", files.directory_status.map(|it| it.to_string())),
        ("hide", texts(&files.hidden)),
        ("precompressed", Some(texts(&files.precompressed).unwrap_or("[]".into()))),
        ("defaultMediaType", files.default_media_type.as_deref().map(quoted)),
        ("mediaTypes", files.media_types.as_ref().map(media_types)),
    ];
    filter("StaticFiles", map(root(&files.root).into_iter().chain(settings)))
}

/// Both servers match decoded paths. With `keeps_escapes`, a backend must still get the escapes
/// after a rewrite, unless a condition needs the decoded path.
fn path_decoding(action: &Action, keeps_escapes: bool) -> &'static str {
    let may_reach_backend = matches!(action.handler, Handler::Proxy(_) | Handler::Reroute(_));
    let tests_path = |step: &Step| match step {
        Step::Jump(when, _) => when.iter().any(tests_target),
        Step::TryFiles(_) => true,
        Step::Rewrite(_) => false,
    };
    match keeps_escapes && may_reach_backend && !action.steps.iter().any(tests_path) {
        true => "ForMatching",
        false => "Always",
    }
}

fn request_options(action: &Action, is_named: bool, keeps_escapes: bool) -> Option<String> {
    let (options, has_backend) = (&action.options, matches!(action.handler, Handler::Proxy(_)));
    let is_rewritten = action.steps.iter().any(Step::changes_path);
    let visibility =
        if is_named { Some("Named") } else { options.is_internal.then_some("Internal") };
    let chunked_limit = options
        .max_chunked_body_bytes
        .filter(|it| is_named || *it != options.max_body_bytes.unwrap_or(0));
    // A named rule would decode the path again that an earlier rule has restored.
    let keeps_escapes = keeps_escapes || is_named && options.keeps_escapes;
    let settings = map([
        ("visibility", visibility.map(String::from)),
        ("maxBodySize", options.max_body_bytes.filter(|_| !is_named).map(|it| it.to_string())),
        ("maxChunkedBodySize", chunked_limit.map(|it| it.to_string())),
        ("limitStatus", options.limit_status.map(|it| it.to_string())),
        ("decodePath", Some(path_decoding(action, keeps_escapes).into())),
        // Both servers forward a path that they do not change as it was sent.
        ("preservePath", flag(has_backend && !is_rewritten && action.fastcgi.is_none())),
        // As in the policies: a rewrite that keeps its location can lead to any path, even to one
        // that this rule refuses.
        ("clientPathOnly", flag(!is_named)),
        // Both servers treat a denial as any other error.
        ("continueAfterDenial", flag(options.is_internal || !action.errors.routes.is_empty())),
        ("dropUnderscoreHeaders", flag(has_backend && options.drops_underscore_headers)),
        ("omitResponseVia", flag(has_backend)),
        ("accelRedirect", flag(has_backend && options.follows_accel_redirect)),
        ("spool", spool(options).filter(|_| has_backend)),
    ]);
    filter("RequestOptions", settings)
}

fn spool(options: &Options) -> Option<String> {
    const DEFAULT_MAX_BYTES: u64 = 1 << 30;
    let response_limit = options.max_spooled_response_bytes;
    if !options.spools_requests && response_limit.is_none() {
        return None;
    }

    // Only `maxBodySize` limits a request, as in the original.
    let has_long_requests = options.spools_requests
        && options.max_body_bytes.is_none_or(|limit| limit > DEFAULT_MAX_BYTES);
    let own_response_limit = response_limit.filter(|limit| *limit != DEFAULT_MAX_BYTES);
    Some(map([
        ("requests", (!options.spools_requests).then(|| "false".into())),
        ("responses", response_limit.is_none().then(|| "false".into())),
        ("maxRequestSize", has_long_requests.then(|| "0".into())),
        ("maxResponseSize", own_response_limit.map(|limit| limit.to_string())),
    ]))
}

fn compression(it: &Compression) -> Option<String> {
    let settings = [
        ("encodings", texts(&it.encodings)),
        ("minSize", Some(it.min_bytes.to_string())),
        ("types", texts(&it.types)),
    ];
    filter("Compression", map(settings))
}

fn cache(Cache { default_ttl, uncacheable_headers }: &Cache) -> Option<String> {
    let ttl = |seconds: u64| format!("{}h{}s", (seconds / 3_600).min(99_999), seconds % 3_600);
    let settings = map([
        ("defaultTTL", default_ttl.as_ref().map(|(seconds, _)| ttl(*seconds))),
        ("defaultTTLStatuses", default_ttl.as_ref().and_then(|(_, statuses)| numbers(statuses))),
        ("uncacheableHeaders", texts(uncacheable_headers)),
    ]);
    filter("Cache", settings).or_else(|| Some("{type: Cache}".into()))
}

/// The filter of a handler. It may move changes to or from the headers of the response.
fn handler(handler: &Handler, response: &mut Headers) -> Option<String> {
    let direct = |status: &u16, body: Option<String>, content_type| {
        let settings =
            [("status", Some(status.to_string())), ("body", body), ("contentType", content_type)];
        filter("DirectResponse", map(settings))
    };
    match handler {
        Handler::Proxy(_) => None,
        Handler::Files(files) => static_files(files),
        Handler::Reroute(to) => {
            let pattern =
                if let Target::Path(text) = to { text.path_pattern().ok()? } else { None };
            filter("Reroute", map([("pattern", pattern.as_deref().map(quoted)), target(to)]))
        }
        Handler::Redirect(redirect) => match redirect.as_rewrite() {
            Some(change) => rewrite(&change, Some(redirect.status)),
            None => {
                let choice = vec![(Vec::new(), redirect.target.clone())];
                response
                    .rules
                    .insert(0, rule("Location", HeaderAction::Set, &[redirect.status], choice));
                direct(&redirect.status, None, None)
            }
        },
        Handler::Respond { status, body, content_type } => {
            let is_type = |it: &mut HeaderChange| {
                it.name().eq_ignore_ascii_case("content-type")
                    && it.value().is_some_and(|value| value.is_literal())
            };
            let own = response.changes.extract_if(.., is_type).last();
            let own = own.and_then(|it| it.value()?.constant().map(header_text));
            let body = Some(body).filter(|it| !it.is_empty() && !matches!(status, 204 | 205 | 304));
            direct(
                status,
                body.map(|it| quoted(it)),
                own.or(content_type.clone()).map(|it| quoted(&it)),
            )
        }
    }
}

/// Adds the changes that replace `Via` by `CDN-Loop`. The originals send no `Via`, and a backend
/// such as nginx does not compress its responses to requests that have one.
fn without_via(request: &Headers) -> Headers {
    let is_changed = |name: &str| {
        request.changes.iter().any(|it| it.name().eq_ignore_ascii_case(name))
            || request.rules.iter().any(|it| it.name.eq_ignore_ascii_case(name))
    };

    let mut headers = request.clone();
    if !is_changed("via") {
        headers.changes.push(HeaderChange::Remove("Via".into()));
    }
    if !is_changed("cdn-loop") {
        headers.changes.push(HeaderChange::Add("CDN-Loop".into(), Template::literal("corelane")));
    }

    headers
}

/// The filters of an action, in the order in which they must run.
pub(super) fn filters(action: &Action, is_named: bool, keeps_escapes: bool) -> Vec<String> {
    let mut response = action.response_headers.clone();
    let last = handler(&action.handler, &mut response);
    let request = match action.handler {
        Handler::Proxy(_) => without_via(&action.request_headers),
        _ => Headers::default(),
    };

    let mut all = vec![request_options(action, is_named, keeps_escapes)];
    all.extend(header_filters::filters(&request, &response));
    all.push(action.compression.as_ref().and_then(compression));
    all.push(action.cache.as_ref().and_then(cache));
    all.push(error_routes(&action.errors));
    all.extend(action.steps.iter().map(step));
    all.push(action.fastcgi.as_ref().and_then(|it| it.to_yaml()));
    all.into_iter().chain([last]).flatten().collect()
}
