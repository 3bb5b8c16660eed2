//! Converts `proxy_pass` and `grpc_pass`, with their upstreams and request headers.

use super::Converter;
use super::locations::{Kind, kind_of};
use super::scope::{Scope, seconds, size};
use crate::loops::ProxyingSite;
use crate::model::{Action, Backend, Handler, HeaderChange, Options};
use crate::path_change::PathChange;
use crate::path_set::encode_decoded;
use crate::report::{Directive, Unsupported, unsupported};
use crate::steps::Step;
use crate::text::{PATH, Part, REQUEST_URI, Template, Text, Variable};

/// The default of `proxy_read_timeout`, in seconds.
const READ_TIMEOUT: u64 = 60;
/// The default of `proxy_max_temp_file_size`.
const MAX_TEMP_FILE_BYTES: u64 = 1 << 30;

/// Whether nginx may choose a location of `block` for another path than the client's.
fn changes_paths(block: &Directive) -> bool {
    let changes = |it: &Directive| match &*it.name {
        "rewrite" | "internal" => true,
        "try_files" | "error_page" => {
            it.args.last().is_some_and(|last| !last.starts_with(['@', '=']))
        }
        _ => changes_paths(it),
    };
    block.block.iter().any(changes)
}

/// Whether nginx 1.22 keeps its connections to `server` open. That takes an upstream with
/// `keepalive`, and a `Connection` header other than nginx's own `close`.
fn reuses_connections(scope: &Scope<'_>, server: &str) -> bool {
    let upstream = scope.http.upstreams.get(server);
    let has_pool = upstream.is_some_and(|it| it.children("keepalive").next().is_some());

    let is_http11 = scope.setting("proxy_http_version").is_some_and(|it| it.first() == "1.1");
    let keeps_alive = |header: &Directive| match header.args()[..] {
        [name, value] if name.eq_ignore_ascii_case("connection") => {
            value.eq_ignore_ascii_case("keep-alive")
                || is_http11 && !value.eq_ignore_ascii_case("close")
        }
        _ => false,
    };

    has_pool && scope.inherited(&["proxy_set_header"]).into_iter().any(keeps_alive)
}

impl Converter<'_> {
    /// `is_rewritten` says that a `rewrite` with `break` has matched.
    pub(super) fn proxy(
        &self,
        scope: &Scope<'_>,
        pass: &Directive,
        is_rewritten: bool,
    ) -> Result<Action, Unsupported> {
        let mut target = scope.text_for_site(pass.first())?;
        let Some(Part::Text(start)) = target.parts().first().cloned() else {
            return unsupported("the backend depends on the request");
        };
        let (scheme, address) = match (&*pass.name, start.split_once("://")) {
            ("proxy_pass", Some((scheme @ ("http" | "https"), address))) => (scheme, address),
            ("grpc_pass", Some(("grpc", address))) => ("h2c", address),
            ("grpc_pass", None) => ("h2c", &*start),
            _ => {
                return unsupported(
                    "backends must speak HTTP, or gRPC without TLS; its requests get 501",
                );
            }
        };
        let (server, uri) = match address.strip_prefix("unix:").map(|socket| socket.find(':')) {
            Some(Some(end)) => (&address[..end + 5], &address[end + 6..]),
            Some(None) => (address, ""),
            None => address.split_at(address.find(['/', '?']).unwrap_or(address.len())),
        };
        target.template.0[0] = Part::Text(uri.into());
        let uri = Text::joined([target])?;
        let steps = vec![Step::Rewrite(backend_path(scope, pass, &uri, is_rewritten)?)];

        let mut backend = self.backend(scope, scheme, server)?;
        backend.never_reuses = pass.name == "proxy_pass" && !reuses_connections(scope, server);
        backend.skips_verification = scheme == "https" && !scope.is_on("proxy_ssl_verify");
        if backend.skips_verification {
            let text = "as in nginx, the backend's certificate is not verified; remove \
                        insecureSkipVerify to verify it";
            self.report.note(pass, text);
        } else if scheme == "https" {
            self.report
                .note(pass, "the backend's certificate is verified; --upstream-ca adds its CA");
        }

        let mut action = self.responding(scope, Handler::Proxy(backend));
        let is_socket = server.starts_with("unix:");
        let default_port = if scheme == "https" { ":443" } else { ":80" };
        let own_host = if is_socket {
            "localhost"
        } else {
            server.strip_suffix(default_port).unwrap_or(server)
        };
        self.proxy_headers(scope, pass, own_host, &mut action);
        action.options = self.proxy_options(scope, pass, action.options);
        if pass.name == "proxy_pass" {
            let url = Some(pass.first()).filter(|it| !it.contains('$') && !is_socket);
            self.edit_backend_response(scope, url, &mut action.response_headers);
            action.errors.includes_backends = scope.is_on("proxy_intercept_errors");
            action.cache = self.cache(scope, "proxy");
        }

        let action = Action { steps, ..action };
        let site =
            ProxyingSite { port: scope.port, host: scope.host.map(String::from), is_rewritten };
        self.output.borrow_mut().add_hops(pass, &site, &action);
        Ok(action)
    }

    pub(super) fn proxy_options(
        &self,
        scope: &Scope<'_>,
        pass: &Directive,
        options: Options,
    ) -> Options {
        let is_fastcgi = pass.name == "fastcgi_pass";
        let is_http = pass.name == "proxy_pass" || is_fastcgi;
        let named = |name: &str| format!("{}_{name}", if is_fastcgi { "fastcgi" } else { "proxy" });
        if let Some(timeout) = scope.setting(&named("read_timeout")) {
            let own = self.report.check(timeout, seconds(timeout.first())).unwrap_or(READ_TIMEOUT);
            if own != READ_TIMEOUT {
                self.report.note(
                    timeout,
                    "all backends get the longest of these timeouts, and at least 60 s",
                );
            }
            let longest = &mut self.output.borrow_mut().response_timeout;
            *longest = own.max(*longest);
        }
        let max_file_bytes = scope
            .setting(&named("max_temp_file_size"))
            .and_then(|limit| self.report.check(limit, size(limit.first())))
            .unwrap_or(MAX_TEMP_FILE_BYTES);
        let spools_responses = is_http && !scope.is_off(&named("buffering")) && max_file_bytes > 0;
        let mut ignored = scope
            .inherited(&[named("ignore_headers").as_str()])
            .into_iter()
            .flat_map(Directive::args);
        Options {
            drops_underscore_headers: !scope.is_on("underscores_in_headers")
                && !scope.is_off("ignore_invalid_headers"),
            follows_accel_redirect: is_http
                && !ignored.any(|it| it.eq_ignore_ascii_case("x-accel-redirect")),
            spools_requests: is_fastcgi || is_http && !scope.is_off("proxy_request_buffering"),
            max_spooled_response_bytes: spools_responses.then_some(max_file_bytes),
            keeps_escapes: scope.has_query_in_uri && !is_fastcgi,
            max_chunked_body_bytes: Some(options.max_body_bytes.unwrap_or(0)),
            ..options
        }
    }

    pub(super) fn backend(
        &self,
        scope: &Scope<'_>,
        scheme: &str,
        server: &str,
    ) -> Result<Backend, Unsupported> {
        let url = |server: &str| {
            if server.starts_with("unix:") {
                server.to_owned()
            } else {
                format!("{scheme}://{server}")
            }
        };
        let mut backend = Backend::default();
        let Some(upstream) = scope.http.upstreams.get(server).copied() else {
            return backend.add(url(server), 1).map(|()| backend);
        };
        for member in upstream.children("server").filter(|it| !it.args().contains(&"down")) {
            if member.args().contains(&"backup") {
                self.report.error(member, "a backup server is left out");
                continue;
            }
            let weight = member.args.iter().find_map(|it| it.strip_prefix("weight=")?.parse().ok());
            self.report.check(member, backend.add(url(member.first()), weight.unwrap_or(1)));
        }
        if let Some(hash) = upstream.block.iter().find(|it| matches!(&*it.name, "ip_hash" | "hash"))
        {
            let key =
                scope.text(if hash.name == "ip_hash" { "$remote_addr" } else { hash.first() });
            backend.hash_key = self.report.check(hash, key.and_then(|key| key.as_key()));
        }
        backend.retries_elsewhere = scope.own(|name| name == "fastcgi_pass").is_some();
        backend.report_losses(self.report, upstream);
        if backend.servers.is_empty() {
            unsupported(format!("upstream {server} has no usable server"))
        } else {
            Ok(backend)
        }
    }

    fn proxy_headers(
        &self,
        scope: &Scope<'_>,
        pass: &Directive,
        own_host: &str,
        action: &mut Action,
    ) {
        // A missing proxy_params is taken as Debian's, which passes the client's Host on.
        let has_params = |level: &&Directive| {
            level.children("include").any(|it| it.first().ends_with("proxy_params"))
        };
        if !scope.levels.iter().any(has_params) {
            action
                .request_headers
                .changes
                .push(HeaderChange::Set("Host".into(), Template::literal(own_host)));
        }
        let name = if pass.name == "grpc_pass" { "grpc_set_header" } else { "proxy_set_header" };
        for directive in scope.inherited(&[name]) {
            let [name, value] = directive.args()[..] else {
                self.report.error(directive, "wrong number of arguments");
                continue;
            };
            // Corelane appends to this header by default.
            if name.eq_ignore_ascii_case("x-forwarded-for") && value == "$proxy_add_x_forwarded_for"
            {
                if scope.inherited(&["set_real_ip_from"]).is_empty() {
                    let text = "X-Forwarded-For and -Proto of a client are replaced; behind a load \
                        balancer, name it with --trusted-proxy";
                    self.report.note(directive, text);
                }
                continue;
            }
            let value = scope.choice(&value.replace("$proxy_host", own_host));
            let is_copy = |text: &Text| match text.parts() {
                [Part::Variable(Variable::Header(own))] => {
                    own.eq_ignore_ascii_case(name) && own != "host"
                }
                _ => false,
            };
            // The header may come from an authentication service, and is then passed only if it is named.
            if let Ok([(_, text)]) = value.as_deref()
                && is_copy(text)
            {
                action
                    .request_headers
                    .changes
                    .push(HeaderChange::Set(name.into(), text.template.clone()));
                continue;
            }
            self.report.check(directive, action.request_headers.set_in_request(name, value));
        }
    }
}

/// The rewrite that the `uri` of a `proxy_pass` stands for.
fn backend_path(
    scope: &Scope<'_>,
    pass: &Directive,
    uri: &Text,
    is_rewritten: bool,
) -> Result<PathChange, Unsupported> {
    Ok(match (uri.constant(), scope.location().map(kind_of)) {
        (Some(""), _) => PathChange::Unchanged,
        _ if uri.parts() == [REQUEST_URI] && !changes_paths(scope.server()) => {
            PathChange::Unchanged
        }
        (Some(uri), Some((Kind::Prefix | Kind::PrefixBeforeRegex | Kind::Exact, prefix)))
            if !pass.first().contains('$') =>
        {
            match uri {
                // After `rewrite ... break`, nginx ignores the URI.
                _ if is_rewritten => PathChange::Unchanged,
                _ if uri.contains('?') => {
                    return unsupported("the path would be appended to its query");
                }
                // Even if both are equal, the backend gets the decoded path.
                _ => PathChange::Prefix { from: encode_decoded(prefix), to: uri.into() },
            }
        }
        _ => PathChange::to(uri, scope.has_query_in_uri && uri.parts().last() == Some(&PATH))?,
    })
}
