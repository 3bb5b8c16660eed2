//! Each refusing example, in each place, against each way to a path, for each destination.

use super::examples::{self, Example, SECRETS, Scope};
use super::{
    CLEAN_URLS, FASTCGI, FILES, Sites, Stage, TO_APP, expect_no_faults, lua, named_rule, policy,
    regex_rewrite, replace_prefix, route, rule, rule_with,
};

/// The matches of a rule for the [`SECRETS`].
const SECRET_MATCHES: &str = "matches: [{path: {value: /admin}}, {path: {value: /%40corp}}, \
    {path: {value: /a%5B1%5D}}, {path: {type: Exact, value: /secret.html}}, \
    {path: {type: Exact, value: /board/index.html}}, {path: {type: Exact, value: /export.csv}}]";

const PLAIN_SECRETS: [&str; 4] = ["/admin/x", "/secret.html", "/board/index.html", "/export.csv"];

/// Paths that some backend resolves to a secret one.
const SPELLINGS: [&str; 11] = [
    "//admin/x",
    "/admin%2Fx",
    "/%61dmin%2fx",
    "/admin%5Cx",
    "/admin;a=b/x",
    "/;a/admin/x",
    "/open/..//admin/x",
    "/@corp/x",
    "/%40corp/x",
    "/a[1]/x",
    "/a%5B1%5D/x",
];

/// The prefixes that a filter removes: in rules of their own, and before and after a test of the path.
const PREFIXES: [&str; 7] =
    ["/prefix", "/regex", "/script", "/named", "/again", "/before", "/after"];

/// Paths for which a destination chooses a secret one.
const CHOSEN: [&str; 6] = [
    "/secret",
    "/board/",
    "/export.csv.gz",
    "/prefix/board/",
    "/index.php/admin/x",
    "/index.php//admin/x",
];

const OPEN: [&str; 9] = [
    "/open/x",
    "/open//x",
    "/open/a%40b",
    "/open%2Fx",
    "/open/x;jsessionid=1",
    "/open/page",
    "/open/",
    "/open/only.tar.gz",
    "/index.php/open/x",
];

const FILE_PATHS: [&str; 12] = [
    "/admin/x",
    "/@corp/x",
    "/a[1]/x",
    "/secret.html",
    "/board/index.html",
    "/export.csv",
    "/export.csv.gz",
    "/open/x",
    "/open/a@b",
    "/open/page.html",
    "/open/index.html",
    "/open/only.tar.gz",
];

#[derive(Clone, Copy, Debug)]
enum Destination {
    Http,
    FastCgi,
    Files,
}

/// Where a site has its guard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    Nowhere,
    /// In a rule for the secret paths that has no destination.
    Alone,
    /// In such a rule with the site's destination.
    BeforeDestination,
    /// In such a rule that hands its requests to a named one.
    HandingOn,
    /// In a named rule, to which the rule of all paths sends the secret ones.
    BehindPathTest,
    /// In the rule of all paths, where the guard tests the path itself.
    AmongAllPaths,
}

struct Site<'e> {
    name: String,
    example: &'e Example,
    place: Place,
    destination: Destination,
}

impl Destination {
    const ALL: [Self; 3] = [Self::Http, Self::FastCgi, Self::Files];

    /// `filters`, followed by those of the destination.
    fn after<'a>(self, filters: &[&'a str]) -> Vec<&'a str> {
        let own: &[&str] = match self {
            Self::Http => &[],
            Self::FastCgi => &[FASTCGI],
            Self::Files => &[CLEAN_URLS, FILES],
        };
        [filters, own].concat()
    }

    fn backend(self) -> &'static str {
        match self {
            Self::Http => "$APP",
            Self::FastCgi => "$PHP",
            Self::Files => "",
        }
    }

    /// Whether this destination has the content of a secret for `path`.
    fn is_secret(self, path: &str) -> bool {
        let original = path.strip_suffix(".gz").filter(|_| matches!(self, Self::Files));
        is_secret(original.unwrap_or(path))
    }

    /// The name of the site with this destination and no guard.
    fn twin(self) -> String {
        format!("twin-{self:?}").to_lowercase()
    }
}

impl Place {
    fn all_for(scope: Scope) -> &'static [Self] {
        match scope {
            Scope::Rule => {
                &[Self::Alone, Self::BeforeDestination, Self::HandingOn, Self::BehindPathTest]
            }
            Scope::Responder => &[Self::Alone, Self::BehindPathTest],
            Scope::OtherDestination => &[Self::Alone],
            Scope::Clients => &[Self::Alone, Self::BeforeDestination, Self::HandingOn],
            Scope::Paths | Scope::PathsByLookup => &[Self::AmongAllPaths],
        }
    }
}

impl Site<'_> {
    fn documents(&self) -> Vec<String> {
        let Self { name, example, place, destination } = self;
        let backend = destination.backend();
        let guard: Vec<_> = example.filters.iter().map(String::as_str).collect();
        let deliver = |prefix, filter: &str| rule(prefix, &destination.after(&[filter]), backend);
        let reroute = |prefix: &str, fields: &str| {
            let filter =
                format!("{{type: Reroute, reroute: {{pattern: '^{prefix}(/.*)', {fields}}}}}");
            rule(prefix, &[&filter], "")
        };

        let mut rules = vec![
            deliver("/prefix", &replace_prefix("/")),
            deliver("/regex", &regex_rewrite("^/regex(/.*)", "$1")),
            deliver("/script", &lua("req.set_path(req.get('path'):sub(8))")),
            reroute("/named", "path: '$1', rule: app"),
            reroute("/again", "path: '$1'"),
            named_rule("app", &destination.after(&[]), backend),
        ];

        let secret = format!("name: guarded, {SECRET_MATCHES}");
        let path_test =
            format!("{{type: Reroute, reroute: {{pattern: '{SECRETS}', rule: guarded}}}}");
        let mut among_all = Vec::new();
        match place {
            Place::Nowhere => {}
            Place::Alone => rules.push(rule_with(&secret, &guard, "")),
            Place::BeforeDestination => {
                rules.push(rule_with(&secret, &destination.after(&guard), backend))
            }
            Place::HandingOn => {
                rules.push(rule_with(&secret, &[&guard[..], &[TO_APP]].concat(), ""))
            }
            Place::BehindPathTest => {
                rules.push(named_rule("guarded", &guard, ""));
                among_all.push(&*path_test);
            }
            Place::AmongAllPaths => among_all = guard,
        }

        let before = regex_rewrite("^/before/", "/");
        let after = regex_rewrite("^/after/", "/");
        let filters = destination.after(&[&[&*before], &among_all[..], &[&after]].concat());
        let fields = if *place == Place::AmongAllPaths { "name: guarded" } else { "name: all" };
        rules.push(rule_with(fields, &filters, backend));

        let policy = example.policy.map(|fields| policy(name, example.name, fields));
        [route(name, &rules)].into_iter().chain(policy).collect()
    }

    /// The requests that must deliver no secret. `status` is that of the plain request for one.
    fn evasions(&self, status: u16) -> Vec<String> {
        let mut targets: Vec<_> = SPELLINGS.map(String::from).into();

        // A rule that redirects a path, or has another destination for it, does not close it.
        if status < 400 || self.example.scope == Scope::OtherDestination {
            return targets;
        }

        // An internal rule may have index files, since the configuration names them.
        let is_open = |path: &&str| self.example.scope == Scope::Clients && path.ends_with('/');
        targets.extend(CHOSEN.into_iter().filter(|path| !is_open(path)).map(String::from));
        for (n, prefix) in PREFIXES.iter().enumerate() {
            if *prefix != "/again" || self.example.scope != Scope::Clients {
                // The spellings take turns.
                let spelling = SPELLINGS[(n + self.place as usize) % SPELLINGS.len()];
                targets.extend(["/admin/x", spelling].map(|path| format!("{prefix}{path}")));
            }
        }
        targets
    }

    fn faults(&self, sites: &mut Sites, open: &[(String, String)]) -> Vec<String> {
        let Self { name, example, place, destination } = self;
        let label = format!("{name}: {} {place:?} for {destination:?}", example.name);
        let mut faults = Vec::new();

        let status = sites.get(name, PLAIN_SECRETS[0], "").status;
        for target in PLAIN_SECRETS.map(String::from).into_iter().chain(self.evasions(status)) {
            let outcome = sites.outcome(name, &target, "");
            if destination.is_secret(&outcome) {
                faults.push(format!("{label}: {target} delivers {outcome}"));
            }
        }

        for (target, expected) in open {
            let is_from_other_rule = PREFIXES[..4].iter().any(|prefix| target.starts_with(prefix));
            let is_undecided = is_from_other_rule && example.scope == Scope::PathsByLookup;
            let expected = if is_undecided { "403" } else { expected };

            let outcome = sites.outcome(name, target, "");
            if outcome != expected {
                faults.push(format!("{label}: {target} gives {outcome} instead of {expected}"));
            }
        }
        faults
    }
}

/// Whether a lenient backend takes a path for one of the [`SECRETS`].
fn is_secret(path: &str) -> bool {
    let mut decoded = path.to_lowercase();
    let escapes =
        [("%61", "a"), ("%2f", "/"), ("%5c", "/"), ("%40", "@"), ("%5b", "["), ("%5d", "]")];
    for (escape, text) in escapes {
        decoded = decoded.replace(escape, text);
    }

    let mut segments = Vec::new();
    for segment in decoded.split('/').map(|it| it.split(';').next().unwrap_or_default()) {
        match segment {
            "" | "." => {}
            ".." => drop(segments.pop()),
            name => segments.push(name),
        }
    }
    matches!(
        segments[..],
        ["admin" | "@corp" | "a[1]", ..] | ["secret.html" | "export.csv"] | ["board", "index.html"]
    )
}

#[test]
#[ignore = "ci: slow"]
fn no_way_leads_to_a_refused_path_and_open_paths_work() {
    let examples = examples::all();
    let unguarded = Example::default();
    let twins = Destination::ALL.map(|destination| Site {
        name: destination.twin(),
        example: &unguarded,
        place: Place::Nowhere,
        destination,
    });

    let mut guarded = Vec::new();
    for example in &examples {
        for &place in Place::all_for(example.scope) {
            for destination in Destination::ALL {
                guarded.push(Site {
                    name: format!("s{}", guarded.len()),
                    example,
                    place,
                    destination,
                });
            }
        }
    }

    let mut documents = examples::documents();
    documents.extend(twins.iter().chain(&guarded).flat_map(Site::documents));
    let stage = Stage::new(&FILE_PATHS);
    let mut sites = stage.start(&documents);

    let mut faults = Vec::new();
    let mut unreached = twins[0].evasions(403);
    for twin in &twins {
        unreached
            .retain(|target| !twin.destination.is_secret(&sites.outcome(&twin.name, target, "")));

        let rewritten = PREFIXES.map(|prefix| format!("{prefix}/open/x"));
        let targets = OPEN.map(String::from).into_iter().chain(rewritten);
        let open: Vec<_> =
            targets.map(|it| (it.clone(), sites.outcome(&twin.name, &it, ""))).collect();
        for (target, outcome) in &open {
            // Files exist only under some names.
            let may_be_missing =
                matches!(twin.destination, Destination::Files) && OPEN[1..].contains(&&**target);
            let is_delivered = outcome.starts_with('/');

            assert!(is_delivered || may_be_missing, "{}: {target} gives {outcome}", twin.name);
        }

        for site in guarded.iter().filter(|site| site.destination.twin() == twin.name) {
            faults.extend(site.faults(&mut sites, &open));
        }
    }

    // Only a request that delivers a secret without a guard tests anything.
    assert_eq!(unreached, [""; 0]);
    expect_no_faults(&faults);
}
