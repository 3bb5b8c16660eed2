//! Translates the variables of nginx in the values of annotations.

use documents::nginx::{self, split_variable};
use documents::resources::formats::HEADER;
use routing::config::auth::UrlPart;
use routing::config::template::Variable;

const HOST_VARIABLES: [&str; 3] = ["host", "http_host", "best_http_host"];

/// The variable of templates that stands for one of nginx or ingress-nginx.
pub(super) fn variable(name: &str) -> Option<Variable> {
    let variable = nginx::variable(match name {
        "pass_access_scheme" => "scheme",
        "best_http_host" => "http_host",
        "pass_port" => "server_port",
        "req_id" => "request_id",
        other => other,
    });
    variable.filter(|it| !matches!(it, Variable::Header(name) if !(HEADER.accepts)(name)))
}

/// Translates the variables of `rewrite-target`. Groups and unknown variables stay as they are.
pub(super) fn rewrite_replacement(target: &str) -> String {
    let mut pieces = target.split('$');
    let start = pieces.next().unwrap_or_default().to_owned();
    pieces.fold(start, |mut replacement, piece| {
        let (name, text) = split_variable(piece);
        replacement +=
            &variable(name).map_or_else(|| format!("${piece}"), |it| format!("${{{it}}}{text}"));
        replacement
    })
}

/// Splits a URL at its variables. The error names an unknown variable or an invalid character.
pub(super) fn url_parts(url: &str) -> Result<Vec<UrlPart>, String> {
    if let Some(invalid) = url.chars().find(|it| !it.is_ascii_graphic()) {
        return Err(format!("a URL cannot contain {invalid:?}"));
    }
    let mut pieces = url.split('$');
    let mut parts = vec![UrlPart::Text(pieces.next().unwrap_or_default().into())];
    for piece in pieces {
        let (name, text) = split_variable(piece);
        let value = match name {
            "scheme" | "pass_access_scheme" => UrlPart::Scheme,
            _ if HOST_VARIABLES.contains(&name) => UrlPart::Host,
            "request_uri" => UrlPart::Target,
            "escaped_request_uri" => UrlPart::EscapedTarget,
            "uri" => UrlPart::Path,
            "args" | "query_string" => UrlPart::Query,
            "is_args" => UrlPart::QueryMark,
            "request_method" => UrlPart::Method,
            "remote_addr" => UrlPart::ClientAddress,
            _ => return Err(format!("the variable ${name} is not supported")),
        };
        parts.push(value);
        parts.extend((!text.is_empty()).then(|| UrlPart::Text(text.into())));
    }
    Ok(parts)
}

/// The parts of a URL before the text that starts its query.
pub(super) fn before_query(parts: &[UrlPart]) -> impl Iterator<Item = &UrlPart> {
    parts.iter().take_while(|part| !matches!(part, UrlPart::Text(text) if text.contains('?')))
}

/// Translates the URL of a redirect into the `replacement` of a RegexRewrite filter. Like nginx, the
/// result keeps the request's query only if the URL ends with it.
pub(super) fn redirect_replacement(url: &str) -> Result<String, String> {
    let parts = url_parts(url)?;
    let (parts, end) = match &parts[..] {
        [start @ .., UrlPart::Target] => (start, "${path}"),
        [start @ .., UrlPart::QueryMark, UrlPart::Query] => (start, ""),
        all => (all, "?"),
    };
    if before_query(parts).any(|part| matches!(part, UrlPart::Query | UrlPart::Method)) {
        return Err("$args and $request_method must be in the query".into());
    }
    let mut replacement = String::new();
    for part in parts {
        replacement += match part {
            UrlPart::Text(text) => text.as_str(),
            UrlPart::Scheme => "${scheme}",
            UrlPart::Host => "${host}",
            UrlPart::Path => "${path}",
            UrlPart::Query => "${query}",
            UrlPart::Method => "${method}",
            UrlPart::ClientAddress => "${client.address}",
            UrlPart::EscapedTarget => return Err("$escaped_request_uri is not supported".into()),
            UrlPart::Target | UrlPart::QueryMark => {
                return Err("$request_uri and $is_args$args must end the URL".into());
            }
        };
    }
    if end != "?" && replacement.contains(['?', '#']) {
        return Err("the request's query cannot follow another query or a fragment".into());
    }
    replacement += end;
    let starts = ["http://", "https://", "${scheme}://", "${path}", "/"];
    if replacement.starts_with("//") || !starts.iter().any(|start| replacement.starts_with(start)) {
        return Err("expected an HTTP or HTTPS URL, or a path".into());
    }
    Ok(replacement)
}

/// Translates `upstream-vhost` into a header template. `constants` are the variables that have the
/// same value for all requests of an Ingress path.
pub(super) fn host_template(host: &str, constants: &[(&str, &str)]) -> Result<String, String> {
    let mut pieces = host.split('$');
    let mut template = pieces.next().unwrap_or_default().to_owned();
    for (name, text) in pieces.map(split_variable) {
        template += match constants.iter().find(|(own, _)| *own == name) {
            Some((_, value)) => *value,
            None if HOST_VARIABLES.contains(&name) => "${host}",
            None => return Err(format!("the variable ${name} is not supported")),
        };
        template += text;
    }
    Ok(template)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_gets_its_constants() {
        let template = |host| host_template(host, &[("namespace", "shop")]).ok();
        assert_eq!(template("a.${namespace}.$host:81").unwrap(), "a.shop.${host}:81");
        assert_eq!(template("$namespaces"), None);
    }

    #[test]
    fn a_redirect_keeps_the_query_only_if_its_url_ends_with_it() {
        for (url, expected) in [
            ("https://new.test$request_uri", Some("https://new.test${path}")),
            (
                "$scheme://www.${host}/v2$uri$is_args$args",
                Some("${scheme}://www.${host}/v2${path}"),
            ),
            ("/login?from=$uri", Some("/login?from=${path}?")),
            ("/login?from=$request_uri", None),
            ("https://new.test$request_uri/x", None),
            ("https://$cookie_site/", None),
            ("https://$server_name/", None),
            ("https://new.test$args", None),
            ("//new.test$request_uri", None),
            ("app://open", None),
        ] {
            assert_eq!(redirect_replacement(url).ok().as_deref(), expected, "{url}");
        }
    }
}
