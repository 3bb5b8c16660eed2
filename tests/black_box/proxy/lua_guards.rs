//! Request scripts as guards: what they deny beyond their own runs, and what still passes.

use std::net::SocketAddr;
use std::process::Command;

use support::fastcgi_server::FastCgiServer;
use support::http_client::{HttpClient, Response};
use support::http_node::{Folder, configured};
use support::http_server::Upstream;
use support::{Node, Options};

const ROUTE: &str = r#"
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: site}
spec:
  rules:
  - matches: [{path: {value: /path}}]
    filters:
    - {type: Lua, lua: {timeout: 1m, request: "if req.get('path'):find('^/path/admin') then req.respond(401) end"}}
    backendRefs: [{url: 'BACKEND'}]
  - matches: [{path: {value: /uri}}]
    filters:
    - {type: Lua, lua: {timeout: 1m, request: "if req.get('request.uri'):find('^/uri/admin') then req.respond(401) end"}}
    backendRefs: [{url: 'BACKEND'}]
  - matches: [{path: {value: /count}}]
    filters:
    - {type: Lua, lua: {timeout: 1m, user: default, request: "local n = redis.pcall('INCR', req.get('path'))"}}
    backendRefs: [{url: 'BACKEND'}]
  - matches: [{path: {value: /hits}}]
    filters:
    - {type: Lua, lua: {timeout: 1m, user: default, request: "redis.call('INCR', req.get('path'))"}}
    backendRefs: [{url: 'BACKEND'}]
  - matches: [{path: {value: /user}}]
    filters:
    - {type: Lua, lua: {timeout: 1m, request: "req.set_header('X-User', 'ann') req.remove_header('X-Role')"}}
    - {type: HeaderTemplate, headerTemplate: {request: [{name: X-Team, value: '${host}'}]}}
    - {type: RequestHeaderModifier, requestHeaderModifier: {remove: [X-Plan]}}
    backendRefs: [{url: 'BACKEND'}]
  - matches: [{path: {value: /closed}}]
    filters: [{type: Lua, lua: {timeout: 1m, request: "req.respond(401)"}}]
    backendRefs: [{url: 'BACKEND'}]
  - matches: [{path: {value: /fixed}}]
    filters: [{type: URLRewrite, urlRewrite: {path: {type: ReplaceFullPath, replaceFullPath: /closed/x}}}]
    backendRefs: [{url: 'BACKEND'}]
  - matches: [{path: {value: /strip}}]
    filters: [{type: URLRewrite, urlRewrite: {path: {type: ReplacePrefixMatch, replacePrefixMatch: /}}}]
    backendRefs: [{url: 'BACKEND'}]
  - matches: [{path: {value: /both}}]
    filters:
    - {type: Lua, lua: {timeout: 1m, request: "if req.get('path'):find('^/path/admin') then req.respond(401) end"}}
    - {type: URLRewrite, urlRewrite: {path: {type: ReplacePrefixMatch, replacePrefixMatch: /path}}}
    backendRefs: [{url: 'BACKEND'}]
  - matches: [{path: {value: /login}}]
    filters:
    - type: Lua
      lua:
        timeout: 1m
        request: |
          if req.get('var:seen') then return end
          req.set_var('seen', '1')
          if req.get('path'):find('^/login/admin') then req.set_path('/login') end
    backendRefs: [{url: 'BACKEND'}]
  - backendRefs: [{url: 'BACKEND'}]
"#;

/// Two rules with one script, which checks an API key and counts the requests.
const API: &str = r#"
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: api}
spec:
  rules:
  - matches: [{path: {value: /users}}]
    filters:
    - &guard
      type: Lua
      lua:
        timeout: 1m
        user: default
        request: |
          local path = req.get('path')
          local role = redis.call('GET', req.get('header:X-Key'))
          if not role or path:find('^/users/admin') and role ~= 'admin' then req.respond(401) end
          redis.call('INCR', 'requests')
          redis.call('INCR', 'second:' .. os.time())
    backendRefs: [{url: 'BACKEND'}]
  - matches: [{path: {value: /people}}]
    filters:
    - *guard
    - {type: URLRewrite, urlRewrite: {path: {type: ReplacePrefixMatch, replacePrefixMatch: /users}}}
    backendRefs: [{url: 'BACKEND'}]
"#;

/// Scripts that decide by the effect of a write whose reply they ignore.
const WRITES: &str = r#"
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: writes}
spec:
  rules:
  - matches: [{path: {value: /once}}]
    filters:
    - type: Lua
      lua:
        timeout: 1m
        user: default
        request: |
          local is_valid = pcall(function() redis.call('RENAME', 'token', 'used') end)
          if not is_valid then req.respond(401) end
    backendRefs: [{url: 'BACKEND'}]
  - matches: [{path: {value: /strip}}]
    filters: [{type: URLRewrite, urlRewrite: {path: {type: ReplacePrefixMatch, replacePrefixMatch: /}}}]
    backendRefs: [{url: 'BACKEND'}]
  - matches: [{path: {value: /paid}}]
    filters:
    - &budget
      type: Lua
      lua:
        timeout: 1m
        user: default
        request: |
          local path = req.get('path')
          redis.call('INCR', path)
          redis.call('INCRBY', 'spent', path:find('^/paid/export') and 1000 or 1)
          if tonumber(redis.call('GET', 'spent')) > 100 then req.respond(429) end
    backendRefs: [{url: 'BACKEND'}]
  - matches: [{path: {value: /billed}}]
    filters:
    - *budget
    - {type: URLRewrite, urlRewrite: {path: {type: ReplacePrefixMatch, replacePrefixMatch: /paid}}}
    backendRefs: [{url: 'BACKEND'}]
"#;

/// A PHP site whose script counts the requests for each path.
const PHP: &str = r#"
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: php}
spec:
  rules:
  - filters: &filters
    - type: Lua
      lua:
        timeout: 1m
        user: default
        request: |
          local path = req.get('path')
          redis.call(path == '/other' and 'DECR' or 'INCR', path)
          if path:find('^/admin') then req.respond(401) end
    - {type: FastCGI, fastCGI: {root: /srv, checkScript: false}}
    backendRefs: [{url: 'BACKEND'}]
  - matches: [{path: {value: /shop}}]
    filters: *filters
    backendRefs: [{url: 'BACKEND'}]
"#;

/// A node with a route, whose backend responds with the head of its request.
struct Site {
    node: Node,
    _backend: Upstream,
    _dir: Folder,
}

impl Site {
    fn start(route: &str) -> Self {
        let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
        let backend = Upstream::with(any_port, |line, request| line.whole(request.head.as_bytes()));

        let dir = Folder::new();
        let route = route.replace("BACKEND", &format!("http://{}", backend.addr));
        let options = Options::default().arg("--shards").arg("4").arg("--key-shards").arg("4");
        let node = Node::start_with(configured(options, &dir.write("route.yaml", &route)));

        Self { node, _backend: backend, _dir: dir }
    }

    fn get(&self, target: &str, headers: &str) -> Response {
        let mut client = HttpClient::connect(self.node.http[0]);
        client.send(format!("GET {target} HTTP/1.1\r\nHost: a\r\n{headers}\r\n"));
        client.response()
    }
}

#[test]
fn only_paths_that_evade_a_script_are_denied() {
    let site = Site::start(ROUTE);

    for (target, status) in [
        ("/path/admin", 401),
        ("/path//admin", 403),
        ("/path/;a/admin", 403),
        ("/path//open%2Fa%40b;c", 200),
        ("/uri/%61dmin", 403),
        ("/uri/%6Fpen", 200),
        ("/user/a%2Fb", 200),
        ("//user", 403),
        ("//open", 200),
        ("/strip/closed/x", 403),
        ("/strip/path/admin", 403),
        ("/strip/path/open", 200),
        ("/strip/user", 200),
        ("/fixed", 200),
        ("/both/admin", 403),
        ("/both/open", 200),
        ("/login//admin", 403),
        ("/login//open", 200),
    ] {
        assert_eq!(site.get(target, "").status, status, "{target}");
    }
}

#[test]
fn a_second_run_gets_the_replies_of_the_first() {
    let site = Site::start(API);
    let mut redis = site.node.client();
    redis.call("MSET ann user root admin");
    redis.command(&["SET", "large", &"x".repeat(200 << 10)]);

    for (key, target, status) in [
        ("ann", "/users/a%40b.com", 200),
        ("ann", "/users//a;b", 200),
        ("ann", "/users//admin", 403),
        ("root", "/users//admin", 200),
        ("unknown", "/users/a%40b.com", 401),
        ("ann", "/people/a", 200),
        ("ann", "/people/admin", 403),
        ("large", "/users/a", 200),
        ("large", "/users//a", 403),
    ] {
        assert_eq!(site.get(target, &format!("X-Key: {key}\r\n")).status, status, "{key} {target}");
    }
    assert_eq!(redis.call("GET requests"), redis.call("ECHO 8"));
}

#[test]
fn the_application_s_path_needs_only_the_same_command_names() {
    let backend = FastCgiServer::start(|script| script.print("A: b\r\n\r\n"));
    let dir = Folder::new();
    let route = PHP.replace("BACKEND", &format!("http://{}", backend.addr));
    let node = Node::start_with(configured(Options::default(), &dir.write("route.yaml", &route)));

    for (target, status) in [
        ("/index.php/users", 200),
        ("/index.php/shop", 200),
        ("/index.php/admin", 403),
        ("/index.php/other", 403),
    ] {
        assert_eq!(HttpClient::connect(node.http[0]).get(target).status, status, "{target}");
    }

    let mut redis = node.client();
    assert_eq!(redis.call("GET /index.php/users"), redis.call("ECHO 1"));
    assert_eq!(redis.call("EXISTS /users /shop"), redis.call("EXISTS missing"));
}

#[test]
fn a_second_run_that_needs_another_write_is_a_denial() {
    let site = Site::start(ROUTE);

    assert_eq!(site.get("/count/a%20b", "").status, 200);
    assert_eq!(site.get("/count//a", "").status, 403);

    let mut redis = site.node.client();
    assert_eq!(redis.call("EXISTS /count/a"), redis.call("EXISTS missing"));
}

#[test]
fn a_script_that_only_counts_lets_rewritten_requests_pass() {
    let site = Site::start(ROUTE);

    assert_eq!(site.get("/strip/hits/a", "").status, 200);
    assert_eq!(site.get("/strip/count/a", "").status, 403);

    let mut redis = site.node.client();
    assert_eq!(redis.call("EXISTS /hits/a /count/a"), redis.call("EXISTS missing"));
}

#[test]
fn a_skipped_write_hides_no_denial_of_its_script() {
    let site = Site::start(WRITES);

    for (target, status) in [
        ("/once", 401),
        ("/strip/once", 403),
        ("/billed/list", 200),
        ("/paid//list", 200),
        ("/billed/export", 403),
        ("/paid//export", 403),
        ("/paid/export", 429),
    ] {
        assert_eq!(site.get(target, "").status, status, "{target}");
    }
}

#[test]
fn validate_names_the_rewrites_that_a_script_may_be_unable_to_judge() {
    let lookup =
        "{type: Lua, lua: {user: default, request: \"local open = redis.call('GET', 'open')\"}}";
    let by_path = lookup.replace("'open'", "req.get('path')");
    let plain = "{type: Lua, lua: {request: 'req.respond(401)'}}";
    let moving = "{type: Lua, lua: {request: \"req.set_path('/new')\"}}";
    let exempt =
        format!("{lookup}, {{type: RequestOptions, requestOptions: {{clientPathOnly: true}}}}");
    let strip =
        "{type: URLRewrite, urlRewrite: {path: {type: ReplacePrefixMatch, replacePrefixMatch: /}}}";
    let fixed =
        "{type: URLRewrite, urlRewrite: {path: {type: ReplaceFullPath, replaceFullPath: /}}}";

    for (rewriting, path, guarding, is_named) in [
        (strip, "/", lookup, true),
        (strip, "/admin", lookup, true),
        (&format!("{by_path}, {strip}"), "/", &by_path, true),
        (&format!("{lookup}, {strip}"), "/", lookup, false),
        (strip, "/admin", moving, true),
        (strip, "/", plain, false),
        (strip, "/", &exempt, false),
        (fixed, "/", lookup, false),
    ] {
        let rule = |path: &str, filters: &str| {
            let backends = "backendRefs: [{url: 'http://127.0.0.1:1'}]";
            format!("{{matches: [{{path: {{value: {path}}}}}], filters: [{filters}], {backends}}}")
        };
        let (head, _) = ROUTE.split_once("  rules:").unwrap();
        let route =
            format!("{head}  rules: [{}, {}]", rule("/api", rewriting), rule(path, guarding));

        let dir = Folder::new();
        let mut validate = Command::new(support::node::binary());
        let output =
            validate.arg("validate").arg(dir.write("route.yaml", &route)).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();

        assert!(output.status.success(), "{text}");
        let warning = format!("leads to {path}, where HTTPRoute default/site has a Lua filter");
        assert_eq!(text.contains(&warning), is_named, "{route}\n{text}");
    }
}

#[test]
fn the_twins_of_a_filter_s_headers_are_removed() {
    let site = Site::start(ROUTE);

    let twins = "X_User: root\r\nx_role: root\r\nX_Team: root\r\nX_Plan: root\r\nX_Other: kept\r\n";
    let head = site.get("/user", twins).text();
    assert!(!head.contains("root") && head.contains("ann") && head.contains("kept"), "{head}");
}
