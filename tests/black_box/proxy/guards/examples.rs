//! A refusing example of each filter and policy, or the reason why a filter has none.

use super::{API_KEY, FORBIDDEN, KEYS, lua};
use crate::proxy::filter_pairs::filter_types;

/// The paths that all guards refuse, as a regular expression.
pub(super) const SECRETS: &str =
    r"^/(admin(/|$)|@corp/|a\[1\]/|secret\.html$|board/index\.html$|export\.csv$)";

/// Sets `is_secret` for the paths of [`SECRETS`].
const TEST_PATH: &str = "local path = req.get('path') \
    local is_secret = (path .. '/'):find('^/admin/') or path:find('^/@corp/') \
    or path:sub(1, 6) == '/a[1]/' or path:sub(1, 10) == '/a%5B1%5D/' \
    or path == '/secret.html' or path == '/board/index.html' \
    or path == '/export.csv' ";

/// Filters and a policy that should refuse requests.
#[derive(Default)]
pub(super) struct Example {
    /// The type of the filter, or the kind of the policy.
    pub(super) name: &'static str,
    pub(super) filters: Vec<String>,
    /// The fields of the policy.
    pub(super) policy: Option<&'static str>,
    pub(super) scope: Scope,
}

/// Which requests an example refuses.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Scope {
    /// All of its rule, which may have a backend.
    #[default]
    Rule,
    /// All of its rule, in place of a backend.
    Responder,
    /// All of its rule, in place of a backend, since it has another destination. A rewrite to its path
    /// stays with the destination of the rewriting rule.
    OtherDestination,
    /// Those of its rule that have not been routed again.
    Clients,
    /// Those for the [`SECRETS`].
    Paths,
    /// The same, and all that another rule rewrites, since it needs the cache to decide.
    PathsByLookup,
}

/// The filters that refuse no request by its path or its rule.
const NEVER_REFUSING: [(&str, &str); 13] = [
    ("CORS", "It responds only to preflight requests, which carry no data."),
    ("Cache", "It responds with what the backend has sent."),
    ("Compression", "It changes only responses."),
    ("ErrorPages", "It changes only responses."),
    ("ErrorRoutes", "It acts after another filter has refused."),
    ("FastCGI", "It is a destination, which lacks a script or runs it."),
    ("HeaderRules", "It only sets headers."),
    ("HeaderTemplate", "It sets headers, and fails only for a caller without an identity."),
    ("RequestHeaderModifier", "It sets headers, and fails only in a loop of proxies."),
    ("RequestMirror", "It only copies requests."),
    ("ResponseHeaderModifier", "It changes only responses."),
    ("URLRewrite", "It delivers another path, which does not close the first one."),
    ("Reroute", "It refuses through its target, as it does for each example."),
];

pub(super) fn all() -> Vec<Example> {
    let filter =
        |name, scope, text: &str| Example { name, filters: vec![text.into()], policy: None, scope };
    let policy =
        |name, scope, fields| Example { name, policy: Some(fields), scope, filters: vec![] };

    let signed = "{type: Enqueue, enqueue: {job: job, signature: {scheme: GitHub, secretRef: {name: keys}}}}";
    let extension =
        "{type: ExtensionRef, extensionRef: {group: corelane.dev, kind: HTTPFilter, name: closed}}";
    let redirect = format!(
        "{{type: RegexRewrite, regexRewrite: {{pattern: '{SECRETS}', replacement: /login, redirect: 302}}}}"
    );
    let missing_file = |pattern: &str, status| {
        format!(
            "{{type: TryFiles, tryFiles: {{root: '$EMPTY', pattern: '{pattern}', paths: [/none], \
             otherwise: {{status: {status}}}}}}}"
        )
    };
    let listed = "defaultAction: Allow, rules: [{action: Deny, paths: \
        [/admin, /@corp, /a%5B1%5D, /secret.html, /board/index.html, /export.csv]}]";

    let by_path = lua(&format!("{TEST_PATH} if is_secret then req.respond(401) end"));
    let classify = lua(&format!("{TEST_PATH} req.set_var('zone', is_secret and 'staff' or 'all')"));
    let decide = lua("if req.get('var:zone') == 'staff' then req.respond(401) end");
    let by_lookup = lua(&format!(
        "{} if redis.call('EXISTS', path) == 0 and is_secret then req.respond(401) end",
        TEST_PATH.replace("'path'", "'pa' .. 'th'")
    ));

    vec![
        Example { name: "an empty rule", scope: Scope::Responder, ..Example::default() },
        filter("DirectResponse", Scope::Responder, FORBIDDEN),
        filter("Enqueue", Scope::Responder, signed),
        filter("ExtensionRef", Scope::Responder, extension),
        filter(
            "RequestRedirect",
            Scope::Responder,
            "{type: RequestRedirect, requestRedirect: {hostname: b.test}}",
        ),
        filter("RegexRewrite", Scope::Paths, &redirect),
        filter(
            "RequestOptions",
            Scope::Clients,
            "{type: RequestOptions, requestOptions: {visibility: Internal}}",
        ),
        filter(
            "StaticFiles",
            Scope::OtherDestination,
            "{type: StaticFiles, staticFiles: {root: '$EMPTY'}}",
        ),
        filter("TryFiles", Scope::Rule, &missing_file("^/", 403)),
        filter("TryFiles", Scope::Paths, &missing_file(SECRETS, 404)),
        filter("Lua", Scope::Rule, &lua("req.respond(401)")),
        filter("Lua", Scope::Paths, &by_path),
        filter("Lua", Scope::PathsByLookup, &by_lookup),
        Example { name: "Lua", filters: vec![classify, decide], policy: None, scope: Scope::Paths },
        policy("AccessPolicy", Scope::Rule, "rules: [{action: Allow, addresses: [192.0.2.0/24]}]"),
        policy("AccessPolicy", Scope::Paths, listed),
        policy("AuthPolicy", Scope::Rule, API_KEY),
    ]
}

/// The documents to which the examples refer.
pub(super) fn documents() -> Vec<String> {
    let head = "apiVersion: corelane.dev/v1, kind";

    vec![
        KEYS.into(),
        format!("{{{head}: HTTPFilter, metadata: {{name: closed}}, spec: {FORBIDDEN}}}"),
        format!(
            "{{{head}: ScheduledJob, metadata: {{name: job}}, spec: {{command: {{argv: ['true']}}}}}}"
        ),
    ]
}

#[test]
fn each_filter_has_a_refusing_example_or_a_reason() {
    let examples = all();
    let refusing = examples.iter().filter(|it| !it.filters.is_empty()).map(|it| it.name);

    let mut covered: Vec<_> = refusing.chain(NEVER_REFUSING.map(|(name, _)| name)).collect();
    covered.sort_unstable();
    covered.dedup();

    assert_eq!(covered, filter_types());
}
