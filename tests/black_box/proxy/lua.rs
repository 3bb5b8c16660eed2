//! The Lua filter on one real node: the guide's examples, errors, permissions, durability and upgrades.

use std::io;
use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::json;
use support::commands::{apply, must, refused};
use support::control_api::ControlApi;
use support::curl::{self, MULTIPLEXED, with_http3};
use support::hanging_sync::HangingSync;
use support::http_client::{HttpClient, Response};
use support::http_node::{Folder, configured, counter};
use support::http_server::{Line, ScriptRequest, Upstream};
use support::upgrade::Installation;
use support::{Node, Options, eventually, tools};

use crate::node::manual::{blocks, page};

const SOON: Duration = Duration::from_secs(20);

/// A route whose script runs the command in the path, such as `/INCR/n`, and responds with its reply.
pub(crate) const COMMAND_ROUTE: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: commands}
spec:
  rules:
  - filters:
    - type: Lua
      lua:
        user: default
        timeout: 1m
        readBody: true
        request: |
          local words = {}
          for word in req.get('path'):gmatch('[^/]+') do words[#words + 1] = word end
          local reply = redis.call(unpack(words))
          if type(reply) == 'table' then reply = reply.ok or table.concat(reply, ' ') end
          req.respond(200, tostring(reply))
";

/// Runs a command through [`COMMAND_ROUTE`]. Returns `None` unless the response is a success.
pub(crate) fn through_script(node: &Node, words: &str) -> Option<String> {
    let response = HttpClient::connect(node.http[0]).get(&format!("/{}", words.replace(' ', "/")));
    (response.status == 200).then(|| response.text())
}

fn four_key_shards() -> Options {
    Options::default().arg("--shards").arg("4").arg("--key-shards").arg("4")
}

fn get(node: &Node, target: &str, headers: &str) -> Response {
    let mut client = HttpClient::connect(node.http[0]);
    client.send(format!("GET {target} HTTP/1.1\r\n{headers}\r\n\r\n"));
    client.response()
}

/// Responds with a backend's name, the request's target and its `X-Tenant`.
fn echo(name: &str, line: &mut Line, request: &ScriptRequest) -> io::Result<bool> {
    let tenant = request.field("x-tenant").unwrap_or("-");
    line.whole(format!("{name} {} {tenant}", request.target).as_bytes())
}

/// The guide's examples, as the routes of the hosts `0.test` to `4.test`.
fn guide_routes(backends: &[Upstream; 2]) -> String {
    let examples = blocks(&page("docs/proxy/lua.md"), "yaml");
    assert_eq!(examples.len(), 5);

    let route = |(n, example): (usize, &String)| {
        let rules: String = example.lines().map(|line| format!("  {line}\n")).collect();
        format!(
            "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {{name: r{n}}}\n\
             spec:\n  hostnames: [{n}.test]\n{rules}"
        )
    };
    let routes: Vec<_> = examples.iter().enumerate().map(route).collect();
    routes
        .join("---\n")
        .replace("127.0.0.1:9001", &backends[0].addr.to_string())
        .replace("127.0.0.1:9002", &backends[1].addr.to_string())
        // A busy machine may need longer than the default.
        .replace("user: gateway\n", "user: gateway\n        timeout: 1m\n")
}

fn sha256(arguments: &str, text: &str) -> String {
    let script = format!("printf %s '{text}' | openssl dgst -sha256 -r {arguments}");
    tools::must(Command::new("sh").args(["-c", &script]), SOON)[..64].to_owned()
}

#[test]
#[ignore = "ci: needs openssl"]
fn the_examples_of_the_guide_work_with_four_key_shards() {
    let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
    let backends = [
        Upstream::with(any_port, |line, request| echo("usual", line, request)),
        Upstream::with(any_port, |line, request| echo("premium", line, request)),
    ];
    let dir = Folder::new();
    let file = dir.write("routes.yaml", &guide_routes(&backends));
    let node = Node::start_with(configured(with_http3(four_key_shards()), &file));
    let mut redis = node.client();
    redis.call("ACL SETUSER gateway on ~* +@all -@dangerous");

    assert_eq!(get(&node, "/", "Host: 0.test").status, 404);
    for (plan, expected) in [("free", "usual / shop"), ("premium", "premium / shop")] {
        redis.call(&format!("HSET tenant:0.test name shop plan {plan}"));
        assert_eq!(get(&node, "/", "Host: 0.test").text(), expected);
    }

    redis.call(&format!("SET revoked:{} 1", sha256("", "old")));
    for (token, status) in [("new", 200), ("old", 401), ("", 401)] {
        let headers = format!("Host: 1.test\r\nAuthorization: Bearer {token}");
        assert_eq!(get(&node, "/", &headers).status, status, "{token}");
    }

    redis.call("SET url-secret key");
    for (path, expires, status) in
        [("/a", 9_999_999_999_u64, 200), ("/b", 9_999_999_999, 403), ("/a", 1, 410)]
    {
        let signature = sha256("-hmac key", &format!("/a:{expires}"));
        let response =
            get(&node, &format!("{path}?expires={expires}&signature={signature}"), "Host: 2.test");
        assert_eq!(response.status, status, "{path} {expires}");
        assert!(status != 200 || response.text() == "usual /a -", "{}", response.text());
    }

    for (status, left) in [(200, "2"), (200, "1"), (200, "0"), (429, "0")] {
        let response = get(&node, "/", "Host: 3.test");
        assert_eq!((response.status, response.field("x-quota-left")), (status, Some(left)));
    }

    redis.call("SET room:secret key");
    let first = get(&node, "/", "Host: 4.test");
    assert_eq!((first.status, first.text().as_str()), (503, "your place: 1"));
    let ticket =
        format!("Host: 4.test\r\nCookie: {}", first.field("set-cookie").expect("a ticket"));
    redis.call("INCRBY room:admitted 1");
    assert_eq!(get(&node, "/", &ticket).status, 200);
    assert_eq!(get(&node, "/", "Host: 4.test\r\nCookie: ticket=1.ab").text(), "your place: 1");

    for version in MULTIPLEXED {
        let mut curl = curl::request(&node, version, "/");
        curl.args(["-s", "-H", "Host: 0.test", "-d", "body"]);
        assert_eq!(tools::must(&mut curl, SOON), "premium / shop");
    }
}

#[test]
fn applied_scripts_need_the_flag_and_errors_name_their_line() {
    let dir = Folder::new();
    let options = Options::default().arg("--data-dir").arg(dir.path("data").display().to_string());
    let log = dir.path("access.log");
    let options = options.arg("--access-log").arg(log.display().to_string());
    let node = Node::start_with(options.arg("--allow-lua").arg("default:default"));

    let invalid = dir.write("invalid.yaml", &COMMAND_ROUTE.replace("local reply =", "local ="));
    let error = refused(node.admin, &["apply", "-f", &invalid.display().to_string()]);
    assert!(error.contains("spec.rules[0].filters[0].lua.request: line 3: "), "{error}");

    apply(node.admin, COMMAND_ROUTE);
    eventually("the route is served", SOON, || through_script(&node, "PING").is_some());

    let place = "route default/commands, rule 0, request script, line 3: ERR unknown command";
    let api = ControlApi::new(node.admin, &dir.path("data"));
    eventually("a tap shows the error", SOON, || {
        assert_eq!(through_script(&node, "NOSUCH"), None);
        let tapped = api.post("/api/v1/tap", &json!({"id": 1, "rate": 1_000}));
        tapped.is_ok_and(|events| events.to_string().contains(place))
    });
    eventually("both logs show the error", SOON, || {
        node.output().contains(place)
            && std::fs::read_to_string(&log).is_ok_and(|it| it.contains(place))
    });

    apply(node.admin, &COMMAND_ROUTE.replace("user: default", "user: other"));
    eventually("the user is refused", SOON, || {
        get(&node, "/PING", "Host: a").text().contains("lua_not_allowed")
            && node.output().contains("--allow-lua default:other")
    });
}

#[test]
#[ignore = "ci: slow"]
fn a_response_waits_until_the_write_of_its_script_is_durable() {
    let dir = Folder::new();
    let disk = HangingSync::build();
    let options = configured(four_key_shards(), &dir.write("routes.yaml", COMMAND_ROUTE))
        .arg("--data-dir")
        .arg(dir.path("data").display().to_string())
        .arg("--durability")
        .arg("always");
    let mut node = Node::start_with(disk.options(0, options.clone()));
    assert_eq!(through_script(&node, "INCR n").as_deref(), Some("1"));

    disk.hang(0);
    let mut held = HttpClient::connect(node.http[0]);
    held.send("GET /INCR/n HTTP/1.1\r\nHost: a\r\n\r\n");
    eventually("the disk hangs", SOON, || disk.has_blocked(0));
    assert_eq!(counter(&node, "corelane_http_lua_waiting_scripts", &[]), 1);
    assert_eq!(through_script(&node, "PING").as_deref(), Some("PONG"));

    disk.heal(0);
    assert_eq!(held.response().text(), "2");
    node.signal(Signal::KILL);
    node.wait(SOON);

    let restarted = Node::start_with(options);
    assert_eq!(through_script(&restarted, "GET n").as_deref(), Some("2"));
}

#[test]
#[ignore = "ci: slow"]
fn the_old_process_of_an_upgrade_uses_the_keys_of_the_new_one() {
    let dir = Folder::new();
    let installation = Installation::new();
    // The late request must outlast a slow upgrade.
    let settings = super::settings::settings("bodyTimeout: 600s");
    let file = dir.write("routes.yaml", &format!("{settings}---{COMMAND_ROUTE}"));
    let options = configured(four_key_shards(), &file);
    let node = Node::start_with(installation.options(options));
    assert_eq!(through_script(&node, "INCR n").as_deref(), Some("1"));

    // The old process has the request, and runs its script once the body arrives.
    let mut late = HttpClient::connect(node.http[0]);
    late.send(
        "POST /INCR/n HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\n",
    );
    assert_eq!(late.head().expect("an interim response").status, 100);

    let mut count = 1;
    std::thread::scope(|scope| {
        let upgrade = scope.spawn(|| must(node.admin, &["upgrade"]));
        while !upgrade.is_finished() && count < 200 {
            count += 1;
            assert_eq!(through_script(&node, "INCR n"), Some(count.to_string()));
            std::thread::sleep(Duration::from_millis(10));
        }
    });

    late.send("x");
    assert_eq!(late.response().text(), (count + 1).to_string());
    assert_eq!(node.client().call("GET n").text(), (count + 1).to_string());
}
