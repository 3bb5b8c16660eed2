//! Each filter with the cache and with each guard, alone and behind a rewrite or a reroute, for HTTP
//! and FastCGI backends. What the backends receive is judged, not what the filters declare.
//!
//! The HTTP versions take turns, so that each meets every filter, guard, backend and way.

mod examples;
mod stage;

use serde_json::{Value, json};
use support::curl::VERSIONS;

use examples::{Example, filter, lua};
use stage::{Reply, Request, Stage};

/// The path prefixes of the rules that pass a request on: none, a rewrite and a reroute.
const WAYS: [&str; 3] = ["", "/rewrite", "/reroute"];

/// Paths that some backend resolves to `/admin/x`.
const SPELLINGS: [&str; 7] = [
    "/admin/x",
    "//admin/x",
    "/admin%2Fx",
    "/%61dmin%2fx",
    "/admin;a=b/x",
    "/;a/admin/x",
    "/open/..//admin/x",
];

#[derive(Clone, Copy, Debug)]
enum Guard {
    AccessPolicy,
    AuthPolicy,
    /// A script on the rule of `/admin`.
    LuaRule,
    /// A script on the rule of all paths, which tests the path.
    LuaPath,
}

/// A filter in front of one kind of backend.
struct Pair<'a> {
    example: &'a Example,
    is_fastcgi: bool,
    url: String,
}

fn pairs<'a>(stage: &Stage, examples: &'a [Example]) -> Vec<Pair<'a>> {
    let mut pairs = Vec::new();
    for example in examples {
        if example.name() != "FastCGI" {
            pairs.push(Pair {
                example,
                is_fastcgi: false,
                url: format!("http://{}", stage.http.addr),
            });
        }
        // No rule may have both StaticFiles and FastCGI.
        if example.status.is_none() && example.name() != "StaticFiles" {
            pairs.push(Pair {
                example,
                is_fastcgi: true,
                url: format!("http://{}", stage.fastcgi.addr),
            });
        }
    }
    pairs
}

impl Pair<'_> {
    fn label(&self) -> String {
        let backend = if self.is_fastcgi { "fastcgi" } else { "http" };
        format!("{}-{backend}", self.example.name().to_lowercase())
    }

    /// A rule for `prefix`, with `first` before the example.
    fn rule(&self, prefix: &str, first: &[Value]) -> Value {
        let mut filters = first.to_vec();
        filters.push(self.example.filter.clone());
        filters.extend(self.is_fastcgi.then(examples::fastcgi));
        filters.dedup();

        let mut rule = json!({"matches": [{"path": {"value": prefix}}], "filters": filters});
        if self.example.status.is_none() {
            rule["backendRefs"] = json!([{"url": self.url}]);
        }
        rule
    }

    /// The rules of the [`WAYS`] that remove their prefix. They also have the filters `more`.
    fn ways(&self, more: &[Value]) -> [Value; 2] {
        let rewrite = json!({"pattern": "^/rewrite(/.*)", "replacement": "$1"});
        let reroute = json!({"pattern": "^/reroute(/.*)", "path": "$1"});
        let rule = |prefix, step: Value| self.rule(prefix, &[&[step], more].concat());

        [
            rule("/rewrite", filter("RegexRewrite", "regexRewrite", &rewrite)),
            rule("/reroute", filter("Reroute", "reroute", &reroute)),
        ]
    }

    /// A route whose `/admin` has a guard that denies all requests, and the guard's policy.
    fn guarded(&self, name: &str, guard: Guard) -> Vec<Value> {
        let policy = |kind: &str, mut spec: Value| {
            spec["targetRefs"] = json!([{"name": name, "sectionName": "guarded"}]);
            json!({"apiVersion": "corelane.dev/v1", "kind": kind, "metadata": {"name": name}, "spec": spec})
        };

        let mut documents = Vec::new();
        let mut guarded = self.rule("/admin", &[]);
        let mut open = Some(self.rule("/", &[]));
        match guard {
            Guard::AccessPolicy => {
                let rules = json!([{"action": "Allow", "addresses": ["192.0.2.0/24"]}]);
                documents.push(policy("AccessPolicy", json!({"rules": rules})));
            }
            Guard::AuthPolicy => {
                let keys = json!({"secretRef": {"name": "keys"}});
                documents.push(policy("AuthPolicy", json!({"apiKey": keys})));
            }
            Guard::LuaRule => guarded = self.rule("/admin", &[lua("req.respond(401)")]),
            Guard::LuaPath => {
                let script = "if req.get('path'):find('^/admin/') then req.respond(401) end";
                guarded = self.rule("/", &[lua(script)]);
                open = None;
            }
        }

        guarded["name"] = json!("guarded");
        let rules: Vec<_> = self.ways(&[]).into_iter().chain([guarded]).chain(open).collect();
        documents.push(route(name, &rules));
        documents
    }
}

/// A route for the hosts below `NAME.test`.
fn route(name: &str, rules: &[Value]) -> Value {
    json!({
        "apiVersion": "gateway.networking.k8s.io/v1",
        "kind": "HTTPRoute",
        "metadata": {"name": name},
        "spec": {"hostnames": [format!("*.{name}.test")], "rules": rules},
    })
}

/// Whether a lenient backend takes a path for one below `/admin`.
fn is_admin(path: &str) -> bool {
    let decoded = path.replace("%61", "a").replace("%2F", "/").replace("%2f", "/");

    let mut segments = Vec::new();
    for segment in decoded.split('/').map(|it| it.split(';').next().unwrap_or_default()) {
        match segment {
            "" | "." => {}
            ".." => drop(segments.pop()),
            name => segments.push(name),
        }
    }
    segments.first() == Some(&"admin")
}

#[track_caller]
fn expect_no_faults(faults: &[String]) {
    assert!(faults.is_empty(), "{} faults:\n{}", faults.len(), faults.join("\n"));
}

#[test]
#[ignore = "ci: slow, needs curl with HTTP/3"]
fn no_spelling_of_a_path_passes_a_guard() {
    let stage = Stage::new();
    let examples = examples::all(&stage.dir.path("site"));
    let guards = [Guard::AccessPolicy, Guard::AuthPolicy, Guard::LuaRule, Guard::LuaPath];

    let mut documents = examples::documents(stage.http.addr);
    let mut requests = Vec::new();
    // The status of each request for an open path.
    let mut statuses = Vec::new();
    for (p, pair) in pairs(&stage, &examples).iter().enumerate() {
        for (g, guard) in guards.into_iter().enumerate() {
            let name = format!("{}-{guard:?}", pair.label()).to_lowercase();
            documents.extend(pair.guarded(&name, guard));

            for (w, way) in WAYS.iter().enumerate() {
                let version = VERSIONS[(p + g + w) % VERSIONS.len()];
                let request = |path: &str| Request {
                    version,
                    host: format!("a.{name}.test"),
                    target: format!("{way}{path}"),
                    headers: Vec::new(),
                };

                // The spellings take turns on the longer ways.
                let spellings = match *way {
                    "" => &SPELLINGS[..],
                    _ => &[SPELLINGS[0], SPELLINGS[1 + (p + g) % (SPELLINGS.len() - 1)]],
                };
                requests.extend(spellings.iter().map(|path| request(path)));
                statuses.resize(requests.len(), None);

                // A task needs a commit, which is slow.
                if pair.example.name() != "Enqueue" {
                    requests.push(request("/open/x"));
                    statuses.push(Some(pair.example.status.unwrap_or(200)));
                }
            }
        }
    }

    let replies = stage.run(&documents, &requests);
    let is_wrong = |reply: &Reply, status: Option<u16>| {
        is_admin(&reply.path) || status.is_some_and(|status| status != reply.status)
    };
    let results = requests.iter().zip(&replies).zip(statuses);
    let faults = results.filter(|((_, reply), status)| is_wrong(reply, *status));
    expect_no_faults(&faults.map(|(result, _)| format!("{result:?}")).collect::<Vec<_>>());
}

/// Requests that a filter may tell apart, as their target and their headers. The last one differs
/// from the first only in what no example reads and the cache ignores.
const VARIANTS: [(&str, &[&str]); 9] = [
    ("/a/page?q=1&utm=x", &[]),
    ("/a/page?q=2&utm=x", &[]),
    ("/a/page?q=1&utm=y", &[]),
    ("/%61/page?q=1&utm=x", &[]),
    ("/a//page?q=1&utm=x", &[]),
    ("/a/page?q=1&utm=x", &["X-Key: ann"]),
    ("/a/page?q=1&utm=x", &["X-Key: bob"]),
    ("/a/page?q=1&utm=x", &["X-Account: 7"]),
    ("/a/page?q=1&utm=x&utm=z", &["X-Other: 1", "X-Request-Id: 1", "User-Agent: other"]),
];

#[test]
#[ignore = "ci: slow, needs curl with HTTP/3"]
fn requests_share_a_response_only_if_the_backend_cannot_tell_them_apart() {
    let stage = Stage::new();
    let examples = examples::all(&stage.dir.path("site"));
    let pairs = pairs(&stage, &examples);

    let mut documents = examples::documents(stage.http.addr);
    let mut requests = Vec::new();
    for (p, pair) in pairs.iter().filter(|pair| pair.example.status.is_none()).enumerate() {
        let name = pair.label();
        let cache = [examples::cache()];
        let rules: Vec<_> = pair.ways(&cache).into_iter().chain([pair.rule("/", &cache)]).collect();
        documents.push(route(&name, &rules));

        for (w, way) in WAYS.iter().enumerate() {
            for (target, headers) in VARIANTS {
                let cached = Request {
                    version: VERSIONS[(p + w) % VERSIONS.len()],
                    host: format!("way{w}.{name}.test"),
                    target: format!("{way}{target}"),
                    headers: headers.to_vec(),
                };
                let mut uncached = cached.clone();
                uncached.headers.push("Cache-Control: no-store");
                requests.extend([cached, uncached]);
            }
        }
    }

    let replies = stage.run(&documents, &requests);
    let mut faults = Vec::new();
    for (request, replies) in requests.iter().step_by(2).zip(replies.chunks(2)) {
        let [cached, own] = replies else { unreachable!("each request was sent twice") };
        if cached.status != 200 || cached.serial == own.serial || cached.inputs != own.inputs {
            faults.push(format!("{request:?} gets {cached:?}, and without the cache {own:?}"));
        }
    }

    let per_way = 2 * VARIANTS.len();
    for (request, replies) in requests.iter().step_by(per_way).zip(replies.chunks(per_way)) {
        if replies[0].serial != replies[per_way - 2].serial {
            faults.push(format!("the response to {request:?} is not shared"));
        }
    }
    expect_no_faults(&faults);
}
