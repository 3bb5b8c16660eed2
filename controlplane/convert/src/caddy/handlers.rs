//! Converts individual Caddyfile directives.

use super::Converter;
use super::auth::basic_auth;
use super::directives::State;
use super::headers::add_site_headers;
use super::headers::removes_by_wildcard;
use super::paths::{path_change, redirect};
use crate::loops::ProxyingSite;
use crate::model::{Action, Backend, Compression, Handler};
use crate::report::{Directive, Unsupported, unsupported};
use crate::steps::Target;

/// Directives and options that only tune Caddy itself, and need no conversion.
pub(super) const TUNING: &str = "log log_skip skip_log log_append log_name tracing push flush_interval \
    lb_try_duration lb_try_interval lb_retries fail_duration max_fails unhealthy_status unhealthy_latency \
    unhealthy_request_count health_interval health_timeout health_status health_passes health_fails \
    buffer_requests buffer_responses max_buffer_size request_buffers response_buffers stream_timeout \
    stream_close_delay keepalive keepalive_interval keepalive_idle_conns keepalive_idle_conns_per_host \
    dial_timeout write_timeout read_timeout response_header_timeout read_buffer write_buffer compression \
    max_conns_per_host max_response_header defer close";

/// Caddy directives that cannot be converted, but are known not to restrict access. Any other
/// unknown directive is treated as a possible access rule.
const HARMLESS: [&str; 6] = ["templates", "vars", "method", "intercept", "fs", "cache"];

const ENCODINGS: [&str; 3] = ["zstd", "br", "gzip"];

/// The encodings among `names` in their order of preference, or `default` if there is none.
pub(super) fn encodings<'n>(
    names: impl IntoIterator<Item = &'n str>,
    default: &[&'static str],
) -> Vec<&'static str> {
    let mut all = Vec::new();
    for encoding in
        names.into_iter().filter_map(|name| ENCODINGS.into_iter().find(|it| *it == name))
    {
        if !all.contains(&encoding) {
            all.push(encoding);
        }
    }
    if all.is_empty() { default.into() } else { all }
}

/// Puts the address of the server at `url` in place of its placeholders in `words`.
pub(super) fn with_upstream(words: &[&str], url: &str) -> Vec<String> {
    let upstream = url.split_once("://").map_or("localhost", |(_, authority)| authority);
    let names = ["{upstream_hostport}", "{http.reverse_proxy.upstream.hostport}"];
    words
        .iter()
        .map(|word| names.iter().fold((*word).to_owned(), |it, name| it.replace(name, upstream)))
        .collect()
}

impl Converter<'_> {
    /// Completes the accumulated action with `handler`, a fixed response or a redirect.
    pub(super) fn responding(&self, state: &State<'_>, handler: Handler) -> Action {
        let Action { response_headers, auth, compression, .. } = state.action.clone();
        // Such a handler is no error, but the authentication before it can fail.
        let has_challenge = !auth.is_empty() && handler != Handler::status(401);
        let errors =
            if has_challenge { self.error_routes(state, Some(401)) } else { Default::default() };
        let compression = compression
            .filter(|_| matches!(&handler, Handler::Respond { body, .. } if !body.is_empty()));
        Action { handler, response_headers, auth, errors, compression, ..Action::default() }
    }

    /// Applies a directive to `state`. Returns the action if the directive answers the request.
    pub(super) fn apply(
        &self,
        directive: &Directive,
        args: &[&str],
        state: &mut State<'_>,
    ) -> Option<Action> {
        let failed =
            |status| Some(Action { handler: Handler::status(status), ..Action::default() });
        let own = (directive.name == "request_header").then_some((directive, args.to_vec()));
        let options = directive.children("header_up").map(|it| (it, it.args()));
        let mut header_lines = own.into_iter().chain(options);
        if let Some((line, _)) = header_lines.find(|(_, words)| removes_by_wildcard(words)) {
            self.report.error(line, "headers can only be removed by name; its requests are denied");
            return failed(403);
        }
        let handled = match &*directive.name {
            "reverse_proxy" => self.reverse_proxy(directive, args, state),
            "file_server" => self.file_server(directive, args, state),
            "respond" | "error" => self.respond(directive, args, state),
            "redir" => redirect(args, state).map(|it| self.responding(state, it)),
            "abort" => return failed(403),
            // An address with a path, from `deny_sites_with_paths`.
            name if name.contains('/') => return failed(403),
            "basic_auth" | "basicauth" | "forward_auth" => {
                let result = match &*directive.name {
                    "forward_auth" => self.forward_auth(directive, args, state),
                    _ => basic_auth(directive, args, state),
                };
                let denying = |reason| Unsupported(format!("{reason}; its requests are denied"));
                return failed(403)
                    .filter(|_| self.report.check(directive, result.map_err(denying)).is_none());
            }
            "metrics" | "acme_server" => {
                unsupported("Corelane has no counterpart; its requests get 501")
            }
            _ => {
                return match self.modify(directive, args, state) {
                    Some(Ok(())) => None,
                    Some(Err(reason)) => {
                        self.report.error(directive, reason);
                        failed(501)
                            .filter(|_| matches!(&*directive.name, "root" | "rewrite" | "uri"))
                    }
                    None => {
                        self.report.error(directive, "Corelane lacks it, and it may restrict access, so its requests are denied");
                        failed(403)
                    }
                };
            }
        };
        self.report.check(directive, handled).or_else(|| failed(501))
    }

    /// Applies a directive that modifies the request without responding. Returns `None` for an
    /// unknown directive.
    fn modify(
        &self,
        directive: &Directive,
        args: &[&str],
        state: &mut State<'_>,
    ) -> Option<Result<(), Unsupported>> {
        Some(match (&*directive.name, args) {
            ("root", [root]) => state.constant(root).map(|root| state.root = root),
            ("rewrite" | "uri", _) => {
                path_change(directive, state)?.and_then(|it| state.change_path(it))
            }
            ("request_header", _) => state.request_header(args),
            ("header", _) => self.header(directive, args, state),
            ("encode", _) => {
                state.action.compression = Some(self.encode(directive, args));
                Ok(())
            }
            ("request_body", _) => {
                self.options(directive, |option| {
                    let bytes = documents::bytes(&decimal_units(option.first()))
                        .filter(|_| option.name == "max_size");
                    state.action.options.max_body_bytes = Some(bytes.map_or_else(unknown, Ok)?);
                    Ok(())
                });
                Ok(())
            }
            ("log", _) => {
                self.note_log(directive);
                Ok(())
            }
            (name, _) if TUNING.split(' ').any(|it| it == name) => {
                self.report.tuning(directive);
                Ok(())
            }
            ("root", _) => unsupported("wrong number of arguments"),
            (name, _) if HARMLESS.contains(&name) => unknown(),
            _ => return None,
        })
    }

    fn encode(&self, directive: &Directive, args: &[&str]) -> Compression {
        let mut min_bytes = 512;
        self.options(directive, |option| {
            match &*option.name {
                "minimum_length" => min_bytes = option.first().parse().or_else(|_| unknown())?,
                "match" => self.report.note(option, "the default types are compressed"),
                name if !ENCODINGS.contains(&name) => return unknown(),
                _ => {}
            }
            Ok(())
        });
        let names = args.iter().copied().chain(directive.block.iter().map(|it| &*it.name));
        Compression { encodings: encodings(names, &["zstd", "gzip"]), min_bytes, types: Vec::new() }
    }

    /// Passes each option in a directive's block to `convert`, unless it only tunes Caddy.
    pub(super) fn options(
        &self,
        directive: &Directive,
        mut convert: impl FnMut(&Directive) -> Result<(), Unsupported>,
    ) {
        for option in &directive.block {
            match TUNING.split(' ').any(|it| it == option.name) {
                true => self.report.tuning(option),
                false => drop(self.report.check(option, convert(option))),
            }
        }
    }

    pub(super) fn reverse_proxy(
        &self,
        directive: &Directive,
        args: &[&str],
        state: &mut State<'_>,
    ) -> Result<Action, Unsupported> {
        let mut backend = self.upstreams(directive, args, state)?;
        let Some((first, _)) = backend.servers.first().cloned() else {
            return unsupported("it has no fixed upstream");
        };
        // The options change only the exchange with the backend.
        let errors = self.error_routes(state, None);
        let site_headers = std::mem::take(&mut state.action.response_headers);
        let early_headers = state.early_headers.clone();
        self.options(directive, |option| {
            let words = with_upstream(&option.args(), &first);
            if words != option.args && backend.servers.len() > 1 {
                self.report.error(option, "all upstreams get the address of the first one");
            }
            let words: Vec<&str> = words.iter().map(String::as_str).collect();
            match (&*option.name, &words[..]) {
                ("to" | "transport", _) => {}
                ("header_up", _) => state.request_header(&words)?,
                ("header_down", _) => state.response_header(&words, true)?,
                ("trusted_proxies", _) => self.pass_forwarding_headers(option)?,
                ("health_uri" | "health_path", [path]) => {
                    backend.health_path = Some((*path).into())
                }
                ("lb_policy", ["ip_hash" | "client_ip_hash"]) => {
                    backend.hash_key = Some("client.address".into())
                }
                ("lb_policy", ["uri_hash"]) => backend.hash_key = Some("path".into()),
                ("lb_policy", ["header", name]) => {
                    backend.hash_key = Some(format!("header:{name}"))
                }
                ("lb_policy", ["random" | "random_choose" | "least_conn" | "round_robin", ..]) => {
                    self.report.tuning(option)
                }
                ("rewrite", _) => self.modify(option, &words, state).unwrap_or_else(unknown)?,
                _ => return unknown(),
            }
            Ok(())
        });
        backend.report_losses(self.report, directive);
        let mut action =
            Action { handler: Handler::Proxy(backend), errors, ..state.action.clone() };
        action.options.has_no_timeout = true;
        self.output.borrow_mut().has_endless_tunnels = true;
        add_site_headers(&mut action.response_headers, site_headers, &early_headers)?;

        let site = ProxyingSite {
            port: state.address.port,
            host: state.address.host.clone(),
            is_rewritten: state.is_rewritten,
        };
        self.output.borrow_mut().add_hops(directive, &site, &action);
        Ok(action)
    }

    /// Collects the upstream addresses of a `reverse_proxy`, with the scheme of its `transport`.
    pub(super) fn upstreams(
        &self,
        directive: &Directive,
        args: &[&str],
        state: &State<'_>,
    ) -> Result<Backend, Unsupported> {
        let (mut backend, mut scheme) = (Backend::default(), "http");
        for transport in directive.children("transport") {
            if transport.first() != "http" {
                return unsupported("backends must speak HTTP; its requests get 501");
            }
            self.options(transport, |option| {
                match &*option.name {
                    "tls" => scheme = "https",
                    "versions" if option.args().contains(&"h2c") => scheme = "h2c",
                    "versions" => {}
                    _ => return unknown(),
                }
                Ok(())
            });
        }
        for address in
            args.iter().copied().chain(directive.children("to").flat_map(Directive::args))
        {
            let address = state.constant(address)?;
            backend.add(
                match address.strip_prefix("unix/") {
                    Some(path) => format!("unix:{path}"),
                    None if address.contains("://") => address,
                    None if address.starts_with(':') => format!("{scheme}://localhost{address}"),
                    None => format!(
                        "{}://{address}",
                        if address.ends_with(":443") { "https" } else { scheme }
                    ),
                },
                1,
            )?;
        }
        Ok(backend)
    }

    fn respond(
        &self,
        directive: &Directive,
        args: &[&str],
        state: &State<'_>,
    ) -> Result<Action, Unsupported> {
        let status = |text: &str| text.parse().ok().filter(|it| (200..600).contains(it));
        let is_error = directive.name == "error";
        let (mut body, status) = match *args {
            [] => ("", None),
            [only] if only.len() == 3 && status(only).is_some() => ("", status(only)),
            [body] => (body, None),
            [body, code] if status(code).is_some() => (body, status(code)),
            _ => return unsupported("expected a body and a status from 200 to 599"),
        };
        body = directive.children("body").last().map_or(body, Directive::first);
        self.options(directive, |option| {
            if matches!(&*option.name, "body" | "message") { Ok(()) } else { unknown() }
        });
        let (status, body) = (
            status.unwrap_or(if is_error { 500 } else { state.error.unwrap_or(200) }),
            if is_error { String::new() } else { state.constant(body)? },
        );
        let is_json = serde_json::from_str::<serde_json::Value>(&body)
            .is_ok_and(|it| it.is_object() || it.is_array());
        let content_type = (!body.is_empty())
            .then(|| if is_json { "application/json" } else { "text/plain; charset=utf-8" }.into());
        let handler = Handler::Respond { status, body, content_type };
        if !is_error {
            return Ok(self.responding(state, handler));
        }
        // In a rule of its own, the error does not share its page with rejections.
        let mut passed = state.clone();
        passed.action.auth.clear();
        let errors = self.error_routes(&passed, Some(status));
        let action = Action { errors, ..self.responding(&passed, handler) };
        Ok(match state.action.auth.is_empty() {
            true => action,
            false => self.responding(state, Handler::Reroute(Target::Rule(self.named.add(action)))),
        })
    }
}

pub(super) fn unknown<T>() -> Result<T, Unsupported> {
    unsupported("Corelane has no counterpart")
}

/// Rewrites a Caddy size in Redis units: Caddy's `MB` is a million bytes, which Redis writes as
/// `M`.
fn decimal_units(size: &str) -> String {
    let lower = size.to_ascii_lowercase();
    lower.strip_suffix('b').filter(|rest| !rest.ends_with('i')).unwrap_or(&lower).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::caddy::directives::ORDER;

    #[test]
    fn each_converted_directive_is_compared_with_caddy() {
        // Caddy 2.6 only has `basicauth`, and `abort` sends no response.
        let others = ["basic_auth", "abort", "php_fastcgi", "metrics", "invoke"];
        let others: Vec<_> = TUNING.split(' ').chain(HARMLESS).chain(others).collect();
        let compared = crate::arguments::Compared::read("caddy");
        let missing: Vec<_> =
            ORDER.iter().filter(|it| !others.contains(it) && !compared.has_word(it)).collect();
        assert!(missing.is_empty(), "no file in tests/convert has {missing:?}");
    }
}
