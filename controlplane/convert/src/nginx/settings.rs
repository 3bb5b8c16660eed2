//! Converts the inherited settings of nginx: response headers, compression, limits, error pages and access.

use super::Converter;
use super::scope::{Scope, seconds, size};
use crate::headers::response_header;
use crate::model::{
    Action, Compression, ErrorPage, Handler, HeaderChange, Limit, Page, PathChange, Text,
};
use crate::report::{Directive, Unsupported, unsupported};

impl Converter<'_> {
    /// Builds the action for `handler`, with the settings that apply in `scope`.
    pub(super) fn responding(&self, scope: &Scope<'_>, handler: Handler) -> Action {
        let mut action = Action { handler, ..Action::default() };
        let pages = scope.inherited(&["error_page"]).into_iter();
        action.error_pages =
            pages.filter_map(|it| self.report.check(it, self.error_page(scope, it))?).collect();
        self.response_headers(scope, &mut action);
        if let Some(limit) = scope.setting("client_max_body_size") {
            action.max_body_bytes =
                self.report.check(limit, size(limit.first())).filter(|bytes| *bytes > 0);
        }
        // Logs, limits and headers need the flags for trusted proxies, too. Only address lists
        // depend on the result.
        let _ = self.trust(scope);
        if matches!(action.handler, Handler::Proxy(_) | Handler::Files(_)) {
            action.compression = self.compression(scope);
            let limits = scope.inherited(&["limit_req"]).into_iter();
            action.limits =
                limits.filter_map(|it| self.report.check(it, self.limit(scope, it))).collect();
        }
        action
    }

    fn response_headers(&self, scope: &Scope<'_>, action: &mut Action) {
        let is_error = action.handler.is_rejection();
        if let Some(expires) =
            scope.setting("expires").filter(|it| it.first() != "off" && !is_error)
        {
            let value = match expires.first() {
                "epoch" => Ok("no-cache".into()),
                "max" => Ok("max-age=315360000".into()),
                past if past.starts_with('-') => Ok("no-cache".into()),
                time => seconds(time).map(|seconds| format!("max-age={seconds}")),
            };
            let set =
                |value: String| HeaderChange::Set("Cache-Control".into(), Text::literal(&value));
            action.response_headers.extend(self.report.check(expires, value).map(set));
        }
        for directive in scope.inherited(&["add_header"]) {
            let added = match directive.args()[..] {
                [_, _] if is_error => continue,
                [name, value] | [name, value, "always"] => {
                    scope.text(value).map(|value| HeaderChange::Add(name.into(), value))
                }
                _ => unsupported("wrong number of arguments"),
            };
            self.report.check(directive, added.and_then(|it| response_header(action, it)));
        }
        for directive in scope
            .levels
            .iter()
            .flat_map(|level| &level.block)
            .filter(|it| it.name.starts_with("more_"))
        {
            for argument in &directive.args {
                let change = match (&*directive.name, argument.split_once(':')) {
                    _ if argument.starts_with('-')
                        || argument.contains('*') && !argument.contains(':') =>
                    {
                        unsupported("options and wildcards have no counterpart")
                    }
                    ("more_set_headers", Some((name, value))) => {
                        scope.text(value.trim()).map(|it| HeaderChange::Set(name.trim().into(), it))
                    }
                    ("more_set_headers" | "more_clear_headers", _) => {
                        Ok(HeaderChange::Remove(argument.trim_end_matches(':').into()))
                    }
                    _ => continue,
                };
                self.report.check(directive, change.and_then(|it| response_header(action, it)));
            }
        }
    }

    fn compression(&self, scope: &Scope<'_>) -> Option<Compression> {
        let encodings =
            [("brotli", "br"), ("gzip", "gzip")].into_iter().filter(|(name, _)| scope.is_on(name));
        let encodings: Vec<_> = encodings.map(|(_, encoding)| encoding).collect();
        let listed =
            scope.inherited(&["gzip_types"]).into_iter().flat_map(|it| it.args.iter().cloned());
        let mut types: Vec<String> = listed.filter(|it| it != "text/html").collect();
        types.insert(0, "text/html".into());
        // nginx's table has the former name.
        if types.iter().any(|it| it == "application/javascript")
            && types.iter().all(|it| it != "text/javascript")
        {
            types.push("text/javascript".into());
        }
        if types.iter().any(|it| it == "*") {
            types.clear();
        }
        let min_bytes =
            scope.setting("gzip_min_length").and_then(|it| self.report.check(it, size(it.first())));
        (!encodings.is_empty()).then(|| Compression {
            encodings,
            min_bytes: min_bytes.unwrap_or(20),
            types,
        })
    }

    fn limit(&self, scope: &Scope<'_>, directive: &Directive) -> Result<Limit, Unsupported> {
        fn option<'a>(directive: &'a Directive, name: &str) -> Option<&'a str> {
            directive.args.iter().find_map(|it| it.strip_prefix(name)?.split(':').next())
        }
        let name = option(directive, "zone=").unwrap_or_default();
        let zone =
            scope.levels[0].children("limit_req_zone").find(|it| option(it, "zone=") == Some(name));
        let zone = zone.ok_or_else(|| Unsupported(format!("there is no limit_req_zone {name}")))?;
        let rate = option(zone, "rate=").and_then(|it| it.split_once("r/"));
        let rate = rate.and_then(|(rate, unit)| {
            Some((rate.parse().ok().filter(|it| *it > 0)?, if unit == "m" { "1m" } else { "1s" }))
        });
        let (rate, period) =
            rate.ok_or_else(|| Unsupported("the zone has no valid rate".into()))?;
        let key = scope.text(zone.first())?;
        let key = if key.constant().is_some() { None } else { Some(key.as_key()?) };
        let burst = option(directive, "burst=")
            .and_then(|it| it.parse::<u16>().ok())
            .map_or(1, |it| u32::from(it) + 1);
        self.report.note(
            directive,
            "requests within the burst are not delayed, and those beyond it get 429",
        );
        Ok(Limit { name: name.into(), rate, period, burst, key })
    }

    /// Converts an nginx `error_page`. Returns `None` for a 404 fallback, which the file server's
    /// rules handle, and for status 497, which is ignored.
    fn error_page(
        &self,
        scope: &Scope<'_>,
        directive: &Directive,
    ) -> Result<Option<ErrorPage>, Unsupported> {
        let args = directive.args();
        let (target, statuses) = match &args[..] {
            ["404", "=" | "=200", _] if !scope.is_on("proxy_intercept_errors") => return Ok(None),
            ["497", ..] => {
                self.report.note(directive, "plain HTTP on a TLS port gets 400");
                return Ok(None);
            }
            [statuses @ .., target] => (
                target,
                statuses.iter().map(|it| it.parse().ok().filter(|it| (400..600).contains(it))),
            ),
            [] => return unsupported("wrong number of arguments"),
        };
        let statuses = statuses
            .collect::<Option<_>>()
            .ok_or_else(|| Unsupported("an error page keeps a status from 400 to 599".into()))?;
        let path = PathChange::Constant(scope.constant(target)?);
        let location = match target.chars().next() {
            Some('@') => Self::named_location(scope, target)?,
            Some('/') => self.location_after(scope, &path)?,
            _ => return unsupported("an error page cannot redirect"),
        };
        if let Some([_, body]) = location.own(|name| name == "return").map(|it| &it.args[..]) {
            return Ok(Some(ErrorPage { statuses, content: Page::Body(location.constant(body)?) }));
        }
        if target.starts_with('@') || location.own(|name| name.ends_with("_pass")).is_some() {
            return unsupported("an error page must be a file or a fixed text");
        }
        match self.file_of(&location, &path)? {
            Some(file) => Ok(Some(ErrorPage { statuses, content: Page::File(file) })),
            None => unsupported("its location has no root"),
        }
    }
}
