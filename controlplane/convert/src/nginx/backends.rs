//! Converts `proxy_pass` and `grpc_pass`, with their upstreams and request headers.

use super::Converter;
use super::locations::{Kind, kind_of};
use super::scope::{Scope, seconds};
use crate::headers::request_header;
use crate::model::{Action, Backend, Handler, HeaderChange, PathChange, Piece, Text};
use crate::path_set::{PathSet, encode_decoded};
use crate::report::{Directive, Unsupported, unsupported};

impl Converter<'_> {
    pub(super) fn proxy(
        &self,
        scope: &Scope<'_>,
        pass: &Directive,
        path: &PathChange,
    ) -> Result<Action, Unsupported> {
        let mut target = scope.text(pass.first())?.0.into_iter();
        let Some(Piece::Literal(start)) = target.next() else {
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
            None => address.split_at(address.find('/').unwrap_or(address.len())),
        };
        let uri: Text = [Piece::Literal(uri.into())].into_iter().chain(target).collect();
        let path = self.backend_path(scope, pass, path, &uri)?;
        let handler = Handler::Proxy(self.backend(scope, scheme, server)?);
        let mut action = Action {
            path,
            intercepts_errors: scope.is_on("proxy_intercept_errors"),
            drops_underscore_headers: !scope.is_on("underscores_in_headers")
                && scope.setting("ignore_invalid_headers").is_none_or(|it| it.first() != "off"),
            ..self.responding(scope, handler)
        };
        let own_host = if server.starts_with("unix:") {
            "localhost"
        } else {
            server.strip_suffix(":80").unwrap_or(server)
        };
        self.proxy_headers(scope, pass, own_host, &mut action);
        let keeps_redirects = scope.setting("proxy_redirect").is_some_and(|it| it.first() == "off");
        if !keeps_redirects
            && action
                .request_headers
                .contains(&HeaderChange::Set("Host".into(), Text::literal(own_host)))
        {
            self.report
                .note(pass, format!("redirects of the backend to {own_host} are not rewritten"));
        }
        if scheme == "https" {
            self.report
                .note(pass, "the backend's certificate is verified; --upstream-ca adds its CA");
        }
        if let Some(timeout) = scope.setting("proxy_read_timeout") {
            let longest = &mut self.output.borrow_mut().response_timeout;
            *longest =
                self.report.check(timeout, seconds(timeout.first())).unwrap_or(0).max(*longest);
        }
        Ok(action)
    }

    /// Applies the URI of a `proxy_pass` to `path`, the result of the rewrites before it.
    fn backend_path(
        &self,
        scope: &Scope<'_>,
        pass: &Directive,
        path: &PathChange,
        uri: &Text,
    ) -> Result<PathChange, Unsupported> {
        let own = scope.levels.iter().rev().find(|level| level.name == "location");
        Ok(match (uri.constant(), own.map(|own| kind_of(own))) {
            (Some(""), _) => path.clone(),
            _ if uri.0 == [Piece::Path, Piece::Query] && pass.first().contains("request_uri") => {
                PathChange::Unchanged
            }
            (Some(uri), Some((Kind::Prefix | Kind::PrefixBeforeRegex | Kind::Exact, prefix)))
                if !pass.first().contains('$') && !uri.contains('?') =>
            {
                // After `rewrite ... break`, nginx ignores the URI.
                let is_kept = uri == prefix
                    || *path != PathChange::Unchanged
                        && !path.results()?.is_subset(&PathSet::prefix(prefix)?);
                if is_kept {
                    path.clone()
                } else {
                    path.then(PathChange::Prefix { from: encode_decoded(prefix), to: uri.into() })?
                }
            }
            _ => {
                if !uri.0.contains(&Piece::Query) {
                    self.report
                        .note(pass, "the backend also gets the query, which nginx drops here");
                }
                path.then(PathChange::to(scope.captures.as_deref(), uri)?)?
            }
        })
    }

    fn backend(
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
        let Some(upstream) = scope.levels[0].children("upstream").find(|it| it.first() == server)
        else {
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
            action.request_headers.push(HeaderChange::Set("Host".into(), Text::literal(own_host)));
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
                continue;
            }
            let value = scope.text(&value.replace("$proxy_host", own_host));
            let is_forwarding = name.to_ascii_lowercase().starts_with("x-forwarded-")
                && scope.levels[0]
                    .children("map")
                    .any(|map| map.args.get(1) == directive.args.get(1));
            if is_forwarding {
                self.report.note(directive, "Corelane sets this header itself; --trusted-proxy keeps the value of a proxy in front");
            } else {
                self.report.check(directive, request_header(action, name, value));
            }
        }
        let hidden = scope
            .inherited(&["proxy_hide_header"])
            .into_iter()
            .map(|it| HeaderChange::Remove(it.first().into()));
        action.response_headers.splice(..0, hidden);
    }
}
