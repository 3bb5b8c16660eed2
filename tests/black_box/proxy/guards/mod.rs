//! A backend or a file gets a path only if the same request for that path would not be refused.
//!
//! The backends and the files of these tests respond with the path that they stand for. That is the
//! oracle, and not the status or what a filter declares.

mod examples;
mod files;
mod generated;
mod matches;
mod ordinary;
mod warnings;

use std::net::SocketAddr;

use support::fastcgi_server::FastCgiServer;
use support::http_client::{HttpClient, Response};
use support::http_node::{Folder, configured};
use support::http_server::Upstream;
use support::{Node, Options};

/// The start of a body that a backend or a file has produced. The path follows.
const DELIVERED: &str = "delivered ";

/// The backends and the files of the sites.
struct Stage {
    http: Upstream,
    other: Upstream,
    fastcgi: FastCgiServer,
    dir: Folder,
}

/// A node with sites, and a client of it.
struct Sites {
    node: Node,
    client: HttpClient,
}

impl Stage {
    /// `files` are the paths of the files below `ROOT`.
    fn new(files: &[&str]) -> Self {
        let backend = || {
            Upstream::with(SocketAddr::from(([127, 0, 0, 1], 0)), |line, request| {
                let key = request.head.lines().filter_map(|line| {
                    let (name, value) = line.split_once(": ")?;
                    name.replace('_', "-").eq_ignore_ascii_case("x-key").then_some(value)
                });
                let key: String = key.flat_map(|value| [" with ", value]).collect();

                line.whole(format!("{DELIVERED}{}{key}", request.target).as_bytes())
            })
        };
        let fastcgi = FastCgiServer::start(|script| {
            let path = match script.parameter("PATH_INFO") {
                "" => script.parameter("SCRIPT_NAME"),
                routed => routed,
            };
            script.print(&format!("Content-Type: text/plain\r\n\r\n{DELIVERED}{path}"))
        });

        let dir = Folder::new();
        std::fs::create_dir(dir.path("empty")).expect("a directory");
        for path in files {
            let name = format!("site{path}");
            std::fs::create_dir_all(dir.path(&name).parent().expect("a parent"))
                .expect("a directory");
            dir.write(&name, &format!("{DELIVERED}{path}"));
        }

        Self { http: backend(), other: backend(), fastcgi, dir }
    }

    /// Starts a node. In the documents, `$APP`, `$OTHER` and `$PHP` stand for the URLs of the backends,
    /// and `$ROOT` and `$EMPTY` for directories.
    fn start(&self, documents: &[String]) -> Sites {
        let text = documents
            .join("\n---\n")
            .replace("$APP", &format!("http://{}", self.http.addr))
            .replace("$OTHER", &format!("http://{}", self.other.addr))
            .replace("$PHP", &format!("http://{}", self.fastcgi.addr))
            .replace("$ROOT", &self.dir.path("site").display().to_string())
            .replace("$EMPTY", &self.dir.path("empty").display().to_string());

        let options = Options::default().arg("--shards").arg("4").arg("--key-shards").arg("4");
        let options = options.arg("--data-dir").arg(self.dir.path("data").display().to_string());
        let node = Node::start_with(configured(options, &self.dir.write("sites.yaml", &text)));
        let client = HttpClient::connect(node.http[0]);

        Sites { node, client }
    }
}

impl Sites {
    /// Sends a GET to a site. `headers` are whole lines.
    fn get(&mut self, site: &str, target: &str, headers: &str) -> Response {
        self.client.send(format!("GET {target} HTTP/1.1\r\nHost: {site}.test\r\n{headers}\r\n"));

        let response = self.client.response();
        if response.closes() {
            self.client = HttpClient::connect(self.node.http[0]);
        }
        response
    }

    /// The path that a backend or a file has got for a request, or else the status.
    fn outcome(&mut self, site: &str, target: &str, headers: &str) -> String {
        let response = self.get(site, target, headers);
        let text = response.text();

        text.strip_prefix(DELIVERED).map_or_else(|| response.status.to_string(), String::from)
    }
}

/// The route of the host `SITE.test`. Each rule is a YAML mapping on one line.
fn route(site: &str, rules: &[impl AsRef<str>]) -> String {
    let rules: Vec<_> = rules.iter().map(AsRef::as_ref).collect();

    format!(
        "{{apiVersion: gateway.networking.k8s.io/v1, kind: HTTPRoute, metadata: {{name: {site}}}, \
         spec: {{hostnames: [{site}.test], rules: [{}]}}}}",
        rules.join(", ")
    )
}

/// A rule for a prefix, or for an expression if `path` begins with `~`. An empty `backend` is none.
fn rule(path: &str, filters: &[&str], backend: &str) -> String {
    let path = match path.strip_prefix('~') {
        Some(pattern) => format!("{{type: RegularExpression, value: '{pattern}'}}"),
        None => format!("{{value: '{path}'}}"),
    };
    rule_with(&format!("matches: [{{path: {path}}}]"), filters, backend)
}

fn named_rule(name: &str, filters: &[&str], backend: &str) -> String {
    let named = "{type: RequestOptions, requestOptions: {visibility: Named}}";
    rule_with(&format!("name: {name}"), &[&[named], filters].concat(), backend)
}

fn rule_with(fields: &str, filters: &[&str], backend: &str) -> String {
    let backends = match backend {
        "" => String::new(),
        url => format!(", backendRefs: [{{url: '{url}'}}]"),
    };
    format!("{{{fields}, filters: [{}]{backends}}}", filters.join(", "))
}

/// A policy for the rule `guarded` of a site.
fn policy(site: &str, kind: &str, fields: &str) -> String {
    format!(
        "{{apiVersion: corelane.dev/v1, kind: {kind}, metadata: {{name: {site}}}, \
         spec: {{targetRefs: [{{name: {site}, sectionName: guarded}}], {fields}}}}}"
    )
}

fn lua(script: &str) -> String {
    // A busy machine may need longer than the default.
    format!("{{type: Lua, lua: {{timeout: 1m, user: default, request: {script:?}}}}}")
}

fn replace_prefix(prefix: &str) -> String {
    format!(
        "{{type: URLRewrite, \
         urlRewrite: {{path: {{type: ReplacePrefixMatch, replacePrefixMatch: {prefix}}}}}}}"
    )
}

fn regex_rewrite(pattern: &str, replacement: &str) -> String {
    format!(
        "{{type: RegexRewrite, regexRewrite: {{pattern: '{pattern}', replacement: '{replacement}'}}}}"
    )
}

const FORBIDDEN: &str = "{type: DirectResponse, directResponse: {status: 403}}";
const NOT_FOUND: &str = "{type: DirectResponse, directResponse: {status: 404}}";
const FILES: &str = "{type: StaticFiles, staticFiles: {root: '$ROOT'}}";
const CLEAN_URLS: &str =
    "{type: TryFiles, tryFiles: {root: '$ROOT', paths: ['${path}', '${path}.html']}}";
const FASTCGI: &str =
    "{type: FastCGI, fastCGI: {root: /srv, parameters: {SCRIPT_FILENAME: /srv/app.php}}}";
const TO_APP: &str = "{type: Reroute, reroute: {rule: app}}";
const API_KEY: &str = "apiKey: {secretRef: {name: keys}}";
const KEYS: &str =
    "{apiVersion: v1, kind: Secret, metadata: {name: keys}, stringData: {ann: key-of-ann}}";

#[track_caller]
fn expect_no_faults(faults: &[String]) {
    assert!(faults.is_empty(), "{} faults:\n{}", faults.len(), faults.join("\n"));
}
