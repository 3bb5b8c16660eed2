//! Translates the CORS annotations. They allow more schemes and methods than the Gateway API does.

use documents::resources::formats::HEADER;
use routing::config::filters::Cors;

use super::annotations::{Annotations, NGINX};

/// The defaults of ingress-nginx.
const METHODS: &[&str] = &["GET", "PUT", "POST", "DELETE", "PATCH", "OPTIONS"];
const HEADERS: &[&str] = &[
    "DNT",
    "Keep-Alive",
    "User-Agent",
    "X-Requested-With",
    "If-Modified-Since",
    "Cache-Control",
    "Content-Type",
    "Range",
    "Authorization",
];
const MAX_AGE_SECONDS: u32 = 1_728_000;

/// The CORS filter of an Ingress, if it has one. Malformed list entries are left out with a warning.
pub(super) fn read(annotations: &Annotations<'_>) -> Option<Cors> {
    annotations.flag("enable-cors").filter(|is_enabled| *is_enabled)?;
    let list = |name: &str, default: &[&'static str], parse: fn(&str) -> Option<String>| {
        let entries = annotations.list(name).unwrap_or_else(|| default.to_vec());
        let checked = entries.into_iter().filter_map(|entry| {
            let parsed = parse(entry);
            if parsed.is_none() {
                let message = format!("{NGINX}{name}: {entry} is malformed, and is ignored");
                annotations.warn("InvalidAnnotation", message);
            }
            parsed
        });
        checked.collect::<Vec<_>>()
    };
    let origins = list("cors-allow-origin", &["*"], origin);
    // With `*`, nginx sends a response that browsers never use for a request with credentials.
    let credentials = annotations.flag("cors-allow-credentials") != Some(false)
        && origins.iter().all(|origin| origin != "*");
    Some(Cors {
        origins,
        credentials,
        methods: list("cors-allow-methods", METHODS, |it| token(&it.to_ascii_uppercase())),
        headers: list("cors-allow-headers", HEADERS, token),
        exposed: list("cors-expose-headers", &[], token),
        max_age_seconds: annotations.number("cors-max-age").unwrap_or(MAX_AGE_SECONDS),
    })
}

fn token(text: &str) -> Option<String> {
    (text == "*" || (HEADER.accepts)(text)).then(|| text.into())
}

/// Parses `*`, or an origin whose host may have one wildcard.
fn origin(text: &str) -> Option<String> {
    let text = text.trim_end_matches('/');
    let is_plain = |part: &str| {
        !part.is_empty()
            && part.bytes().all(|it| it.is_ascii_alphanumeric() || b"+-._:[]".contains(&it))
    };
    let is_valid = text
        .split_once("://")
        .is_some_and(|(scheme, host)| is_plain(scheme) && is_plain(&host.replacen('*', "x", 1)));
    (text == "*" || is_valid).then(|| text.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_scheme_and_method_is_allowed() {
        let all = [
            ("enable-cors", "true"),
            ("cors-allow-origin", "capacitor://localhost, https://*.a.test/, a.test, https://**"),
            ("cors-allow-methods", "get, PROPFIND, a b"),
        ];
        let all = all.map(|(name, value)| (format!("{NGINX}{name}"), value.to_owned())).into();
        let annotations = Annotations::new(&all);
        let cors = read(&annotations).unwrap();
        assert_eq!(cors.origins, ["capacitor://localhost", "https://*.a.test"]);
        assert_eq!(cors.methods, ["GET", "PROPFIND"]);
        assert_eq!(annotations.into_warnings().len(), 3);
    }
}
