//! Each filter with the cache, alone and behind a rewrite or a reroute, for HTTP
//! and FastCGI backends. What the backends receive is judged, not what the filters declare.
//!
//! The HTTP versions take turns, so that each meets every filter, backend and way.

mod examples;
mod stage;

use serde_json::{Value, json};
use support::curl::VERSIONS;

pub(super) use examples::filter_types;
use examples::{Example, filter};
use stage::{Request, Stage};

/// The path prefixes of the rules that pass a request on: none, a rewrite and a reroute.
const WAYS: [&str; 3] = ["", "/rewrite", "/reroute"];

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

#[track_caller]
fn expect_no_faults(faults: &[String]) {
    assert!(faults.is_empty(), "{} faults:\n{}", faults.len(), faults.join("\n"));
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
