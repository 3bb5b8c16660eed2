//! Converts the inherited settings of nginx: compression, limits and the cache.

use super::Converter;
use super::scope::{Scope, seconds, size, variables_in};
use crate::model::{Action, Cache, Compression, Handler, Limit};
use crate::report::{Directive, Unsupported, unsupported};

/// The default of `client_max_body_size`.
const MAX_BODY_BYTES: u64 = 1 << 20;
/// The statuses that a Cache filter stores without a lifetime of their own.
const CACHEABLE: [u16; 8] = [200, 203, 204, 300, 301, 308, 404, 410];

impl Converter<'_> {
    /// Builds the action for `handler`, with the settings that apply in `scope`.
    pub(super) fn responding(&self, scope: &Scope<'_>, handler: Handler) -> Action {
        let mut action = self.with_headers(scope, handler);
        action.errors = self.error_routes(scope);
        let is_served = matches!(action.handler, Handler::Proxy(_) | Handler::Files(_));
        // nginx checks the length once it has chosen a location.
        if is_served || scope.location().is_some() {
            action.options.max_body_bytes = self.max_body_bytes(scope);
        }
        // Logs, limits and headers need the flags for trusted proxies, too. Only address lists
        // depend on the result.
        let _ = self.trust(scope);
        action.compression = self.compression(scope).filter(|_| is_served);
        action
    }

    pub(super) fn max_body_bytes(&self, scope: &Scope<'_>) -> Option<u64> {
        let Some(limit) = scope.setting("client_max_body_size") else {
            return Some(MAX_BODY_BYTES);
        };
        self.report.check(limit, size(limit.first())).filter(|bytes| *bytes > 0)
    }

    pub(super) fn limits(&self, scope: &Scope<'_>) -> Vec<Limit> {
        let limits = scope.inherited(&["limit_req"]).into_iter();
        limits.filter_map(|it| self.report.check(it, self.limit(scope, it))).collect()
    }

    /// The status for requests over a `limit_req`. `None` for 429, and if there is no limit.
    pub(super) fn limit_status(&self, scope: &Scope<'_>) -> Option<u16> {
        scope.setting("limit_req")?;
        let Some(directive) = scope.setting("limit_req_status") else { return Some(503) };
        let status = match directive.first().parse() {
            Ok(444) => Ok(403),
            Ok(status @ 400..600) => Ok(status),
            _ => unsupported("expected a status from 400 to 599"),
        };
        self.report.check(directive, status).filter(|it| *it != 429)
    }

    /// Converts the cache of the `module` `proxy` or `fastcgi`. Where nginx would store or reuse fewer
    /// responses, none are stored.
    pub(super) fn cache(&self, scope: &Scope<'_>, module: &str) -> Option<Cache> {
        let directives = |name: &str| scope.inherited(&[&format!("{module}_{name}")]);
        let own = directives("cache").pop().filter(|it| it.first() != "off")?;
        let is_of_url = |name: &str| {
            let names = "scheme host http_host proxy_host server_name request_method request_uri uri is_args args";
            names.split(' ').any(|it| it == name)
        };
        let key =
            directives("cache_key").pop().filter(|it| !variables_in(it.first()).all(is_of_url));
        // The filter never takes these requests from the cache.
        let is_default = |it: &String| it == "$http_upgrade";
        let exceptions = ["no_cache", "cache_bypass"].map(directives).concat();
        if let Some(cause) =
            key.or(exceptions.into_iter().find(|it| !it.args.iter().all(is_default)))
        {
            self.report
                .error(cause, "the cache cannot tell requests apart in this way, so it is off");
            return None;
        }
        let ignoring = |name: &str| {
            let mut all = directives("ignore_headers").into_iter();
            all.find(|it| it.args.iter().any(|it| it.eq_ignore_ascii_case(name)))
        };
        if let Some(cause) = ignoring("Cache-Control").or_else(|| ignoring("Expires")) {
            self.report.error(cause, "the cache always obeys the backend's lifetime, so it is off");
            return None;
        }
        if let Some(cause) = ignoring("Set-Cookie").or_else(|| ignoring("Vary")) {
            self.report
                .note(cause, "the cache still obeys Vary, and needs `public` beside Set-Cookie");
        }
        let mut uncacheable_headers = vec!["Set-Cookie", "X-Accel-Expires"];
        uncacheable_headers.retain(|name| ignoring(name).is_none());
        let mut lifetimes: Vec<(u16, u64)> = Vec::new();
        for valid in directives("cache_valid") {
            let Some((time, codes)) = valid.args.split_last() else { continue };
            let Some(time) = self.report.check(valid, seconds(time)) else { continue };
            let is_cacheable =
                |code: &&String| code.parse().is_ok_and(|it| CACHEABLE.contains(&it));
            for code in codes.iter().filter(|it| *it != "any" && !is_cacheable(it)) {
                self.report
                    .note(valid, format!("{code} is stored only with a lifetime of its own"));
            }
            let is_listed = |status: &u16| match codes {
                [] => matches!(status, 200 | 301),
                _ => codes.iter().any(|it| it == "any" || *it == status.to_string()),
            };
            for status in CACHEABLE.into_iter().filter(is_listed) {
                if lifetimes.iter().all(|(known, _)| *known != status) {
                    lifetimes.push((status, time));
                }
            }
        }
        // The filter has one lifetime, and a status with a shorter one must not get it.
        let default = lifetimes.iter().min_by_key(|(status, _)| *status).map(|(_, time)| *time);
        let statuses = |ttl| lifetimes.iter().filter(|it| it.1 >= ttl).map(|it| it.0).collect();
        let text = format!(
            "the cache is in memory, and stores only what RFC 9111 allows, and nothing with X-Accel-Expires; \
            {module}_cache_valid does not apply to requests with cookies, and has one time"
        );
        self.report.note(own, text);
        let default_ttl = default.filter(|it| *it > 0).map(|ttl| (ttl, statuses(ttl)));
        Some(Cache { default_ttl, uncacheable_headers })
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
        let burst =
            option(directive, "burst=").unwrap_or("0").parse::<u16>().unwrap_or_else(|_| {
                self.report.error(directive, format!("the burst is limited to {}", u16::MAX));
                u16::MAX
            });
        if burst > 0 && !directive.args().contains(&"nodelay") {
            self.report.note(directive, "requests within the burst are not delayed");
        }
        // A policy cannot read a header before it knows whether an authentication service sets it.
        let precedes_auth = key.as_ref().is_none_or(|it| !it.starts_with("header:"))
            || !scope.http.has_auth_variables;
        if !precedes_auth {
            self.report.note(directive, "requests that fail to authenticate are not counted");
        }
        let burst = u32::from(burst) + 1;
        Ok(Limit { name: name.into(), rate, period, burst, key, precedes_auth })
    }
}
