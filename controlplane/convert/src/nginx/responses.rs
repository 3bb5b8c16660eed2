//! Converts the directives that change response headers: `add_header`, `expires` and `charset`, and
//! those for the responses of backends.

use documents::nginx::{Expiry, SUCCESSES};
use routing::config::header_rules::HeaderAction;

use super::Converter;
use super::locations::{Kind, kind_of};
use super::scope::Scope;
use super::script::absolute_url;
use crate::headers::{only_value, rule};
use crate::model::{Action, Handler, HeaderChange, Headers};
use crate::path_set::escape;
use crate::regex::{anchored, group_names, simplified};
use crate::report::{Directive, Unsupported, unsupported};
use crate::text::{Choice, Input, Part, Text, When, found_in, matching};

/// The default of `charset_types`.
const TEXT_TYPES: [&str; 5] =
    ["text/xml", "text/plain", "text/vnd.wap.wml", "application/javascript", "application/rss+xml"];
/// The headers of a backend that nginx hides by default, apart from `Date`.
const HIDDEN: [&str; 7] = [
    "Server",
    "X-Pad",
    "X-Accel-Expires",
    "X-Accel-Redirect",
    "X-Accel-Limit-Rate",
    "X-Accel-Buffering",
    "X-Accel-Charset",
];

fn response(name: &str) -> Input {
    Input::ResponseHeader(name.into())
}

/// A case of a Replace rule that puts `value` in place of a match of `regex`.
fn replacing(header: &str, regex: String, value: Text) -> Result<(Vec<When>, Text), Unsupported> {
    let source = Some(found_in(response(header), regex)?);
    Ok((Vec::new(), Text { template: value.template, source }))
}

impl Converter<'_> {
    /// An action with `handler` and the response headers of `scope`.
    pub(super) fn with_headers(&self, scope: &Scope<'_>, handler: Handler) -> Action {
        let mut action = Action { handler, ..Action::default() };
        let headers = &mut action.response_headers;
        if let Some(directive) = scope.setting("expires") {
            self.report.check(directive, expires(scope, directive, headers));
        }
        for directive in scope.inherited(&["add_header"]) {
            self.report.check(directive, add_header(scope, directive, &action.handler, headers));
        }
        if let Some(directive) = scope.setting("charset").filter(|it| it.first() != "off") {
            self.report.check(directive, charset(scope, directive, &action.handler, headers));
        }
        let all = scope.levels.iter().flat_map(|level| &level.block);
        for directive in
            all.filter(|it| matches!(&*it.name, "more_set_headers" | "more_clear_headers"))
        {
            for argument in &directive.args {
                self.report.check(
                    directive,
                    more_headers(scope, argument).and_then(|it| headers.change_response(it)),
                );
            }
        }
        action
    }

    /// Adds the changes to a backend's headers. `url` is the constant argument of `proxy_pass`.
    pub(super) fn edit_backend_response(
        &self,
        scope: &Scope<'_>,
        url: Option<&str>,
        headers: &mut Headers,
    ) {
        let names = |directive| scope.inherited(&[directive]).into_iter().map(Directive::first);
        let is_passed =
            |name: &&str| names("proxy_pass_header").any(|it| it.eq_ignore_ascii_case(name));
        let mut own = Headers::default();
        for name in HIDDEN.into_iter().chain(names("proxy_hide_header")).filter(|it| !is_passed(it))
        {
            // A header that cannot be changed is not passed on either.
            let _ = own.change_response(HeaderChange::Remove(name.into()));
        }
        let redirects = scope.inherited(&["proxy_redirect"]);
        for (header, start) in [("Location", "^"), ("Refresh", "url=")] {
            let case = |args: &[&str]| redirect_case(scope, (header, start), args, url);
            let cases: Choice = match &redirects[..] {
                [] => case(&["default"]).ok().flatten().into_iter().collect(),
                all => {
                    all.iter().filter_map(|it| self.report.check(it, case(&it.args()))?).collect()
                }
            };
            let _ = own.add_response_rule(rule(header, HeaderAction::Replace, &[], cases));
        }
        for (directive, attribute) in
            [("proxy_cookie_domain", "domain"), ("proxy_cookie_path", "path")]
        {
            let case = |it: &&Directive| {
                self.report.check(it, cookie_case(scope, attribute, &it.args()))?
            };
            let cases = scope.inherited(&[directive]).iter().filter_map(case).collect();
            let _ = own.add_response_rule(rule("Set-Cookie", HeaderAction::Replace, &[], cases));
        }
        let mut earlier = Vec::new();
        for directive in
            scope.inherited(&["proxy_cookie_flags"]).into_iter().filter(|it| it.args.len() > 1)
        {
            self.report.check(directive, cookie_flags(scope, directive, &mut earlier, &mut own));
        }
        headers.changes.splice(..0, own.changes);
        headers.rules.splice(..0, own.rules);
    }
}

fn expires(
    scope: &Scope<'_>,
    directive: &Directive,
    headers: &mut Headers,
) -> Result<(), Unsupported> {
    let [time] = &directive.args[..] else {
        return unsupported("only a time from now can be converted");
    };
    let (mut control, mut dates, mut offsets) = (Vec::new(), Vec::new(), Vec::new());
    for (when, text) in scope.choice(time)? {
        let time =
            text.constant().ok_or_else(|| Unsupported(format!("{time} depends on the request")))?;
        let Expiry { cache_control, date, offset } =
            Expiry::parse(time).ok_or_else(|| Unsupported(format!("{time} is no time")))?;
        for (choice, value) in
            [(&mut control, &*cache_control), (&mut dates, date), (&mut offsets, &*offset)]
        {
            choice.push((when.clone(), Text::literal(value)));
        }
    }
    headers.add_response_rule(rule("Cache-Control", HeaderAction::Set, &SUCCESSES, control))?;
    headers.add_response_rule(rule("Expires", HeaderAction::Set, &SUCCESSES, dates))?;
    headers.add_response_rule(rule("Expires", HeaderAction::SetDate, &SUCCESSES, offsets))
}

fn add_header(
    scope: &Scope<'_>,
    directive: &Directive,
    handler: &Handler,
    headers: &mut Headers,
) -> Result<(), Unsupported> {
    let (name, value, statuses) = match directive.args()[..] {
        [name, value] => (name, value, &SUCCESSES[..]),
        [name, value, "always"] => (name, value, &[][..]),
        _ => return unsupported("wrong number of arguments"),
    };
    let (choice, lower) = (scope.choice(value)?, name.to_ascii_lowercase());
    let is_validator = matches!(&*lower, "etag" | "last-modified");
    // nginx would send two types, of which browsers take this one.
    let is_own_type = lower == "content-type"
        && matches!(handler, Handler::Respond { status, .. } if statuses.is_empty() || statuses.contains(status));
    match only_value(&choice) {
        Some(value) if is_validator && value.0.is_empty() => {
            headers.change_response(HeaderChange::Remove(name.into()))
        }
        Some(value)
            if is_own_type
                || statuses.is_empty()
                    && !is_validator
                    && headers.rules.iter().all(|it| !it.name.eq_ignore_ascii_case(name)) =>
        {
            headers.change_response(HeaderChange::Add(name.into(), value.clone()))
        }
        _ => {
            let action = if is_validator { HeaderAction::Set } else { HeaderAction::Add };
            headers.add_response_rule(rule(name, action, statuses, choice))
        }
    }
}

fn charset(
    scope: &Scope<'_>,
    directive: &Directive,
    handler: &Handler,
    headers: &mut Headers,
) -> Result<(), Unsupported> {
    let mut types: Vec<_> =
        scope.inherited(&["charset_types"]).into_iter().flat_map(Directive::args).collect();
    types.extend(if types.is_empty() { &TEXT_TYPES[..] } else { &[] });
    let types = types
        .iter()
        .chain(&["text/html"])
        .map(|it| if *it == "*" { "[^;]+".into() } else { escape(it) });
    // A backend's own charset stays, but that of Corelane's table of media types does not.
    let old = if matches!(handler, Handler::Files(_)) { "(?:; charset=utf-8)?" } else { "" };
    let regex = format!("(?i)^({}){old}$", types.collect::<Vec<_>>().join("|"));
    let value = Text::of([
        Part::Group(1),
        Part::Text(format!("; charset={}", scope.constant(directive.first())?)),
    ]);
    let case = replacing("Content-Type", regex, value)?;
    headers.add_response_rule(rule("Content-Type", HeaderAction::Replace, &[], vec![case]))
}

/// Converts an argument of `more_set_headers` or `more_clear_headers`.
fn more_headers(scope: &Scope<'_>, argument: &str) -> Result<HeaderChange, Unsupported> {
    match argument.split_once(':').unwrap_or((argument, "")) {
        (name, _) if name.starts_with('-') || name.contains('*') => {
            unsupported("options and wildcards have no counterpart")
        }
        (name, value) if value.trim().is_empty() => Ok(HeaderChange::Remove(name.trim().into())),
        (name, value) => {
            Ok(HeaderChange::Set(name.trim().into(), scope.text(value.trim())?.plain()?))
        }
    }
}

/// Converts `replacement`, in which the groups of `regex` have numbers that are higher by `offset`.
fn with_groups(
    scope: &Scope<'_>,
    regex: &str,
    offset: u8,
    replacement: &str,
) -> Result<Text, Unsupported> {
    let mut scope = scope.clone();
    scope.set_groups(regex, |number| Text::of([Part::Group(number.saturating_add(offset))]));
    scope.text(replacement)?.plain().map(|template| Text { template, source: None })
}

/// The regex for a whole value that an argument such as `~*^/a` stands for, if it is a regex.
fn whole_pattern(argument: &str) -> Option<String> {
    let regex = argument.strip_prefix('~')?;
    Some(anchored(regex.trim_start_matches('*'), regex.starts_with('*')))
}

/// Converts the arguments of a `proxy_redirect`, for a header in which the URL follows `start`.
fn redirect_case(
    scope: &Scope<'_>,
    (header, start): (&str, &str),
    args: &[&str],
    url: Option<&str>,
) -> Result<Option<(Vec<When>, Text)>, Unsupported> {
    let (regex, value) = match (args, url) {
        (["off"], _) | (["default"], None) => return Ok(None),
        (["default"], Some(url)) => match scope.location().map(kind_of) {
            Some((Kind::Exact | Kind::Prefix | Kind::PrefixBeforeRegex, prefix))
                if url.matches('/').count() > 2 =>
            {
                (escape(url), Text::literal(prefix))
            }
            _ => (escape(url) + "/", Text::literal("/")),
        },
        ([old, new], _) => match whole_pattern(old) {
            Some(regex) => (format!("(?:{regex})$"), with_groups(scope, &regex, 0, new)?),
            None => (escape(&scope.constant(old)?), with_groups(scope, "", 0, new)?),
        },
        _ => return unsupported("wrong number of arguments"),
    };
    let value = match start {
        "^" => absolute_url(scope, value)?,
        _ => Text::joined([Text::literal(start), value])?,
    };
    replacing(header, format!("{start}{regex}"), value).map(Some)
}

/// Converts the arguments of `proxy_cookie_domain` or `proxy_cookie_path`.
fn cookie_case(
    scope: &Scope<'_>,
    attribute: &str,
    args: &[&str],
) -> Result<Option<(Vec<When>, Text)>, Unsupported> {
    let [old, new] = args else { return Ok(None) };
    let (start, is_domain) = (format!(r"(;\s*(?i:{attribute})=)"), attribute == "domain");
    let (regex, value, has_end) = match old.strip_prefix('~') {
        Some(_) => {
            let regex = whole_pattern(old).unwrap_or_default();
            // The value ends before the next attribute.
            let inner = regex.replace(".*", "[^;]*").replace(".+", "[^;]+");
            let flags = if is_domain { "i" } else { "" };
            (format!("(?{flags}:{inner})"), with_groups(scope, &regex, 1, new)?, true)
        }
        None if is_domain => {
            let domain = escape(scope.constant(old)?.trim_start_matches('.'));
            let value = Text::joined([
                Text::of([Part::Group(2)]),
                with_groups(scope, "", 0, new.trim_start_matches('.'))?,
            ])?;
            (format!(r"(\.?)(?i:{domain})"), value, true)
        }
        None => (escape(&scope.constant(old)?), with_groups(scope, "", 0, new)?, false),
    };
    let regex = format!("{start}{regex}{}", if has_end { "(;|$)" } else { "" });
    let last =
        group_names(&regex).last().map(|(_, number)| Part::Group(*number)).filter(|_| has_end);
    let value = Text::joined([Text::of([Part::Group(1)]), value, Text::of(last)])?;
    replacing("Set-Cookie", regex, value).map(Some)
}

/// Converts a `proxy_cookie_flags`. Only the first one that names a cookie applies, so `earlier`
/// collects the conditions that exclude its cookies.
fn cookie_flags(
    scope: &Scope<'_>,
    directive: &Directive,
    earlier: &mut Vec<When>,
    headers: &mut Headers,
) -> Result<(), Unsupported> {
    let name = match directive.first().strip_prefix('~') {
        Some(regex) => {
            anchored(&simplified(regex), true).replace(".*", "[^=]*").replace(".+", "[^=]+")
        }
        None => format!("(?i:{})", escape(&scope.constant(directive.first())?)),
    };
    let own = found_in(response("Set-Cookie"), format!("^(?:{name})="))?;
    let when = [&earlier[..], std::slice::from_ref(&own)].concat();
    earlier.push(When { is_negated: true, ..own });
    for flag in &directive.args[1..] {
        let (attribute, value) = match &*scope.constant(flag)?.to_ascii_lowercase() {
            "secure" => ("secure", "; Secure"),
            "httponly" => ("httponly", "; HttpOnly"),
            "samesite=strict" => ("samesite", "; SameSite=Strict"),
            "samesite=lax" => ("samesite", "; SameSite=Lax"),
            "samesite=none" => ("samesite", "; SameSite=None"),
            "nosecure" => ("secure", ""),
            "nohttponly" => ("httponly", ""),
            "nosamesite" => ("samesite", ""),
            other => return unsupported(format!("{other} is no flag")),
        };
        let old = format!(r"(?i);\s*{attribute}\s*(?:=[^;]*)?(;|$)");
        let (_, replaced) =
            replacing("Set-Cookie", old, Text::of([Part::Text(value.into()), Part::Group(1)]))?;
        let whole = matching(response("Set-Cookie"), ".*");
        let appended = Text::joined([Text::group(0, &whole), Text::literal(value)])?;
        let cases = vec![(when.clone(), replaced), (when.clone(), appended)];
        headers.add_response_rule(rule("Set-Cookie", HeaderAction::Replace, &[], cases))?;
    }
    Ok(())
}
