//! The Enqueue filter: signatures, bad input, and delivery across failures.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::SocketAddr;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::thread;

use rustix::process::Signal;
use serde_json::{Value, json};
use support::commands::{apply, apply_soon, must, must_soon};
use support::hanging_sync::HangingSync;
use support::http_client::{HttpClient, Response};
use support::http_node::{Folder, configured, reload};
use support::small_disk::SmallDisk;
use support::upgrade::Installation;
use support::{Node, Options, eventually, http, root, tcp_server, tools};

use super::cluster::{SOON, cluster, kill, scheduler, start};
use crate::auth::secret;

/// Keeps the events that are sent during an upgrade below the limit of a job's tasks.
const MAX_EVENTS_OF_UPGRADE: usize = 5_000;

/// A request that the handler has accepted.
#[derive(Clone)]
struct Delivery {
    head: String,
    body: String,
}

impl Delivery {
    fn header(&self, name: &str) -> Option<&str> {
        http::header(&self.head, name)
    }
}

/// The backend of a job, which responds with 503 while it is down.
struct Handler {
    server: tcp_server::Server,
    is_down: Arc<AtomicBool>,
    deliveries: Arc<Mutex<Vec<Delivery>>>,
}

impl Handler {
    fn start() -> Self {
        let is_down = Arc::<AtomicBool>::default();
        let deliveries = Arc::<Mutex<Vec<Delivery>>>::default();

        let (rejects, accepted) = (is_down.clone(), deliveries.clone());
        let server = tcp_server::Server::start(move |stream| {
            let mut reader = BufReader::new(&stream);
            while let Some(delivery) = read_request(&mut reader) {
                let status = if rejects.load(Ordering::SeqCst) { 503 } else { 200 };
                accepted.lock().expect("deliveries").extend((status == 200).then_some(delivery));

                let response = format!("HTTP/1.1 {status} X\r\nContent-Length: 0\r\n\r\n");
                if (&stream).write_all(response.as_bytes()).is_err() {
                    return;
                }
            }
        });
        Self { server, is_down, deliveries }
    }

    /// The job `events`, which sends its tasks to this handler.
    fn job(&self, fields: &str) -> String {
        format!(
            "---\napiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {{name: events}}\n\
             spec: {{http: {{url: 'http://{}/', method: POST, headers: {{X-Own: job}}}}, {fields}}}\n",
            self.server.at
        )
    }

    fn deliveries(&self) -> Vec<Delivery> {
        self.deliveries.lock().expect("deliveries").clone()
    }
}

fn read_request(reader: &mut impl BufRead) -> Option<Delivery> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        reader.read_line(&mut head).ok().filter(|len| *len > 0)?;
    }

    let len = http::header(&head, "content-length")?.parse().ok()?;
    let mut body = String::new();
    (reader.take(len).read_to_string(&mut body).ok()? as u64 == len)
        .then_some(Delivery { head, body })
}

/// A route with an Enqueue filter for each path, and a fixed response for all other paths.
fn route(rules: &[(&str, &str)]) -> String {
    let rule = |(path, settings): &(&str, &str)| {
        format!(
            "  - matches: [{{path: {{value: {path}}}}}]\n    \
             filters: [{{type: Enqueue, enqueue: {{job: events, {settings}}}}}]\n"
        )
    };
    format!(
        "---\napiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {{name: hooks}}\n\
         spec:\n  rules:\n{}  - filters: [{{type: DirectResponse}}]\n",
        rules.iter().map(rule).collect::<String>()
    )
}

/// `headers` has whole lines.
fn request(path: &str, headers: &str, body: &[u8]) -> Vec<u8> {
    let len = body.len();
    let head = format!("POST {path} HTTP/1.1\r\nHost: a\r\n{headers}Content-Length: {len}\r\n\r\n");
    [head.as_bytes(), body].concat()
}

fn post(node: &Node, path: &str, headers: &str, body: &[u8]) -> Response {
    let mut client = HttpClient::connect(node.http[0]);
    client.send(request(path, headers, body));
    client.response()
}

fn run_of(response: &Response) -> u64 {
    assert_eq!(response.status, 202, "{}", response.text());
    let body: Value = serde_json::from_str(&response.text()).expect("JSON");
    body["run"].as_u64().expect("a run")
}

fn waiting_tasks(node: &Node) -> Value {
    let (_, _, page) = http::get(node.admin, "/api/v1/jobs/events/tasks?limit=0");
    serde_json::from_str::<Value>(&page).expect("JSON")["counts"]["waiting"].clone()
}

/// The header lines of all three schemes, as their senders' libraries and OpenSSL compute them.
fn sign(dir: &Folder, key: &str, body: &str, age_seconds: u32) -> String {
    let mut python = Command::new(tools::python());
    python.arg(root().join("tests/clients/sign_webhook.py"));
    let lines = tools::must(python.args([key, body, &age_seconds.to_string()]), SOON);

    let mut openssl = Command::new("openssl");
    openssl.args(["dgst", "-sha256", "-r", "-hmac", key]).arg(dir.write("body", body));
    let digest = tools::must(&mut openssl, SOON);

    format!("X-Hub-Signature-256: sha256={}\n{lines}", &digest[..64]).replace('\n', "\r\n")
}

#[test]
#[ignore = "ci: needs Python"]
fn signed_requests_are_delivered_once_with_their_headers() {
    const KEY: &str = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";
    const BODY: &str = "{\"data\": {\"id\": \"evt_1\"},\r\n \"name\": \"Zoë\"}\n";

    let dir = Folder::new();
    let handler = Handler::start();
    let log = dir.path("access.log").display().to_string();
    let node = start(&dir, "a", &["--access-log", &log, "--shards", "4", "--key-shards", "4"]);

    let signed = |scheme: &str, id: &str| {
        format!(
            "{id}, headers: [X-Event, X-Own], parameters: {{URI: '${{request.uri}}'}}, \
             signature: {{scheme: {scheme}, secretRef: {{name: keys}}}}"
        )
    };
    let rules = [
        ("/github", &*signed("GitHub", "id: '${header:X-GitHub-Delivery}'")),
        ("/stripe", &*signed("Stripe", "idField: data.id")),
        ("/standard", &*signed("StandardWebhooks", "id: '${header:webhook-id}'")),
    ];
    let keys = secret("keys", &json!({"new": KEY, "old": "whsec_b2xk"}));
    apply(node.admin, &(route(&rules) + &handler.job("parameters: {URI: none}") + &keys));
    eventually("the route is there", SOON, || post(&node, "/github", "", b"").status == 401);

    let others = "X-GitHub-Delivery: 72d3\r\nX-Event: püsh\r\nX-Own: client\r\nX-Other: a\r\n";
    let valid = sign(&dir, KEY, BODY, 0) + others;
    let forged = sign(&dir, "whsec_Zm9yZ2Vk", BODY, 0) + others;
    let late = sign(&dir, KEY, BODY, 400) + others;

    for (run, (path, _)) in (1..).zip(rules) {
        assert_eq!(post(&node, path, &forged, BODY.as_bytes()).status, 401, "{path}");
        assert_eq!(post(&node, path, &valid, BODY.trim().as_bytes()).status, 401, "{path}");
        assert_eq!([(); 2].map(|()| run_of(&post(&node, path, &valid, BODY.as_bytes()))), [run; 2]);

        let expected = if path == "/github" { 202 } else { 401 };
        assert_eq!(post(&node, path, &late, BODY.as_bytes()).status, expected, "{path}");
    }

    eventually("the log names the Secret", SOON, || {
        node.output().contains("no key of Secret keys")
    });

    eventually("all are delivered", SOON, || handler.deliveries().len() == 3);
    let mut names = BTreeSet::new();
    for delivery in handler.deliveries() {
        assert_eq!(delivery.body, BODY);
        assert_eq!(delivery.header("x-event"), Some("püsh"));
        assert!(!delivery.head.contains("client") && !delivery.head.contains("x-other"));
        assert_eq!(delivery.header("x-own"), Some("job"));

        let values = ["corelane-param-uri", "corelane-task-name"].map(|it| delivery.header(it));
        names.insert(values.map(Option::unwrap_or_default).join(" "));
    }
    assert_eq!(Vec::from_iter(names), ["/github 72d3", "/standard msg_1", "/stripe evt_1"]);
    eventually("the log has the run", SOON, || {
        std::fs::read_to_string(&log).is_ok_and(|lines| lines.contains("\"run\":3,"))
    });
}

#[test]
#[ignore = "ci: slow"]
fn bad_requests_store_nothing() {
    let dir = Folder::new();
    let handler = Handler::start();
    let node = start(&dir, "a", &[]);
    let rules = [("/id", "id: 'a-${header:Key}', headers: [X-Event], delay: 1h")];
    apply(node.admin, &(route(&rules) + &handler.job("maxTasks: 3")));
    eventually("the route is there", SOON, || post(&node, "/id", "", b"").status == 400);

    let long_id = format!("Key: {}\r\n", "x".repeat(254));
    let long_header = format!("Key: 1\r\nX-Event: {}\r\n", "x".repeat(8 << 10));
    for (headers, body, status) in [
        ("Key: 1\r\n", &b"\xff"[..], 415),
        ("Key: 1\r\nContent-Encoding: gzip\r\n", b"a", 415),
        ("Key:\r\n", b"a", 400),
        (&long_id, b"a", 400),
        (&long_header, b"a", 431),
        ("Key: 1\r\nCorelane-Task-Id: 1\r\n", b"a", 508),
    ] {
        assert_eq!(post(&node, "/id", headers, body).status, status, "{headers:.40}");
    }

    let largest = vec![b'x'; 256 << 10];
    let start_of = |framing: &str| {
        let mut client = HttpClient::connect(node.http[0]);
        client.send(format!("POST /id HTTP/1.1\r\nHost: a\r\nKey: 1\r\n{framing}"));
        client
    };
    assert_eq!(start_of("Content-Length: 262145\r\n\r\n").response().status, 413);
    let mut chunked = start_of("Transfer-Encoding: chunked\r\n\r\n40001\r\nx");
    chunked.send(&largest);
    assert_eq!(chunked.response().status, 413);
    drop(start_of("Content-Length: 10\r\n\r\ncut off"));

    // Pipelined requests, of which the last finds the job at its limit, and one in HTTP/2.
    let mut curl = Command::new("curl");
    curl.args(["-s", "--noproxy", "*", "--http2-prior-knowledge", "-H", "Key: 2", "--data-binary"]);
    curl.arg(format!("@{}", dir.write("body", &"x".repeat(largest.len())).display()));
    assert_eq!(
        tools::must(curl.arg(format!("http://{}/id", node.http[0])), SOON),
        "{\"run\": 1}\n"
    );

    let mut client = HttpClient::connect(node.http[0]);
    client.send(request("/id", "Key: 3\r\n", &largest));
    client.send([4, 2, 5].map(|key| request("/id", &format!("Key: {key}\r\n"), b"")).concat());
    assert_eq!([(); 3].map(|()| run_of(&client.response())), [2, 3, 1]);

    let full = client.response();
    assert_eq!((full.status, full.field("retry-after")), (429, Some("10")));
    assert_eq!(waiting_tasks(&node), 3);
}

#[test]
fn a_job_raises_the_limit_of_bodies_and_status_reports_rejections() {
    let dir = Folder::new();
    let handler = Handler::start();
    let node = start(&dir, "a", &[]);
    apply(node.admin, &(route(&[("/id", "id: '${header:Key}'")]) + &handler.job("")));
    eventually("the route is there", SOON, || post(&node, "/id", "", b"").status == 400);

    let body = vec![b'x'; 300_000];
    let mut client = HttpClient::connect(node.http[0]);
    client.send("POST /id HTTP/1.1\r\nHost: a\r\nContent-Length: 300000\r\n\r\n");
    assert_eq!(client.response().status, 413);
    eventually("the status has the rejection", SOON, || {
        http::get(node.admin, "/api/v1/status?problems=true")
            .2
            .contains("1 with 413 body_too_large")
    });

    apply(node.admin, &handler.job("queue: {maxBodySize: 1mb}"));
    eventually("the body is stored", SOON, || {
        let Ok(mut client) = HttpClient::try_connect(node.http[0]) else { return false };
        client.try_send(request("/id", "Key: 1\r\n", &body)).is_ok()
            && client.try_answer(false).is_ok_and(|response| response.status == 202)
    });
    eventually("it is delivered", SOON, || {
        handler.deliveries().first().is_some_and(|delivery| delivery.body.as_bytes() == body)
    });
}

#[test]
#[ignore = "ci: needs OpenSSL"]
fn shopify_slack_and_a_configured_format_are_verified() {
    let dir = Folder::new();
    let handler = Handler::start();
    let node = start(&dir, "a", &[]);

    let signed = |scheme| format!("signature: {{scheme: {scheme}, secretRef: {{name: keys}}}}");
    let own = "HMAC, header: X-Sig, prefix: 'v1 ', signedText: '${body}.${header:X-Id}'";
    let rules = [
        ("/shopify", &*signed("Shopify")),
        ("/slack", &*signed("Slack")),
        ("/accepted", &*format!("status: 202, {}", signed("Slack"))),
        ("/own", &*signed(own)),
    ];
    apply(node.admin, &(route(&rules) + &handler.job("") + &secret("keys", &json!({"a": "key"}))));
    eventually("the route is there", SOON, || post(&node, "/own", "", b"").status == 401);

    let hmac = |text: &str| {
        let mut openssl = Command::new("openssl");
        openssl.args(["dgst", "-sha256", "-r", "-hmac", "key"]).arg(dir.write("text", text));
        tools::must(&mut openssl, SOON)[..64].to_owned()
    };
    let slack = |body: &str, age_seconds: u64| {
        let time = std::time::UNIX_EPOCH.elapsed().expect("a time").as_secs() - age_seconds;
        let tag = hmac(&format!("v0:{time}:{body}"));
        format!("X-Slack-Request-Timestamp: {time}\r\nX-Slack-Signature: v0={tag}\r\n")
    };

    let challenge = r#"{"type": "url_verification", "challenge": "3eZbrw"}"#;
    let response = post(&node, "/slack", &slack(challenge, 0), challenge.as_bytes());
    assert_eq!((response.status, &*response.text()), (200, "3eZbrw"));
    assert_eq!(post(&node, "/slack", &slack(challenge, 400), challenge.as_bytes()).status, 401);

    // From `printf {} | openssl dgst -sha256 -hmac key -binary | base64`.
    let shopify = "X-Shopify-Hmac-Sha256: p3dyTZQ+tI3Gm8qKSm1XoE2z+ex+HeTlgehgJlvfMDI=\r\n";
    let own = format!("X-Id: 7\r\nX-Sig: v1 {}\r\n", hmac("{}.7"));
    let requests = [("/shopify", shopify), ("/own", &*own)];
    for (run, (path, headers)) in (1..).zip(requests) {
        assert_eq!(post(&node, path, headers, b"{ }").status, 401, "{path}");
        assert_eq!(run_of(&post(&node, path, headers, b"{}")), run, "{path}");
    }

    assert_eq!(post(&node, "/slack", &slack("{}", 0), b"{ }").status, 401);
    for body in ["ssl_check=1&token=a", "command=%2Fdeploy"] {
        let response = post(&node, "/slack", &slack(body, 0), body.as_bytes());
        assert_eq!((response.status, &*response.text()), (200, ""), "{body}");
    }

    // Only the command has become a run, and a status other than 200 keeps the body.
    assert_eq!(run_of(&post(&node, "/accepted", &slack("{}", 0), b"{}")), 4);
}

#[test]
fn a_hung_disk_gives_503_and_holds_up_no_other_route() {
    let dir = Folder::new();
    let disk = HangingSync::build();
    let handler = Handler::start();
    let documents = route(&[("/id", "id: '${header:Key}', delay: 1h")]) + &handler.job("");
    let options = Options::default().arg("--data-dir").arg(dir.path("data").display().to_string());
    let node =
        Node::start_with(disk.options(0, configured(options, &dir.write("a.yaml", &documents))));
    let is_stored = |key: &str| post(&node, "/id", &format!("Key: {key}\r\n"), b"a").status == 202;
    eventually("a task is stored", SOON, || is_stored("1"));

    disk.hang(0);
    let mut client = HttpClient::connect(node.http[0]);
    client.send(request("/id", "Key: 2\r\n", b"a"));
    eventually("the sync hangs", SOON, || disk.has_blocked(0));
    assert!(reload(&node));
    assert_eq!(post(&node, "/other", "", b"").status, 200);

    let response = client.response();
    assert_eq!((response.status, response.field("retry-after")), (503, Some("1")));

    disk.heal(0);
    eventually("the repetition is stored", SOON, || is_stored("2"));
    assert_eq!(waiting_tasks(&node), 2);
}

#[test]
#[ignore = "ci: needs root"]
fn a_full_disk_gives_503_and_loses_no_accepted_request() {
    let dir = Folder::new();
    let data = dir.path("data");
    let disk = SmallDisk::new(&data, 64);
    let handler = Handler::start();
    let options = Options::default().arg("--data-dir").arg(data.display().to_string());
    let node = Node::start_with(options.arg("--durability").arg("none"));
    apply(node.admin, &(route(&[("/id", "id: '${header:Key}', delay: 1h")]) + &handler.job("")));

    // The body is too large for the rest of the log's last page.
    let send = |key: &str| post(&node, "/id", &format!("Key: {key}\r\n"), &[b'x'; 100_000]);
    eventually("a task is stored", SOON, || send("1").status == 202);

    disk.fill();
    let response = send("2");
    assert_eq!((response.status, response.field("retry-after")), (503, Some("1")));
    assert_eq!(post(&node, "/other", "", b"").status, 200);

    disk.free();
    eventually("the repetition is stored", SOON, || send("2").status == 202);
    assert_eq!(waiting_tasks(&node), 2);
}

#[test]
#[ignore = "ci: slow"]
fn a_lost_quorum_gives_503_and_holds_up_no_other_route() {
    let dir = Folder::new();
    let handler = Handler::start();
    let nodes = cluster(&dir, start(&dir, "a", &["--worker"]));
    let documents = route(&[("/id", "id: '${header:Key}', delay: 1h")]) + &handler.job("");
    apply_soon(nodes[0].admin, &documents);
    let first = send_until_accepted(&[nodes[0].http[0]], 0, 1);

    // A process stops some time after the signal, so earlier requests can still be committed.
    nodes[1..].iter().for_each(|node| node.signal(Signal::STOP));
    let mut last_event = 1;
    eventually("a request is rejected", SOON, || {
        last_event += 1;
        let response = post(&nodes[0], "/id", &format!("Key: {last_event}\r\n"), b"a");
        (response.status, response.field("retry-after")) == (503, Some("1"))
    });
    assert_eq!(post(&nodes[0], "/other", "", b"").status, 200);

    nodes[1..].iter().for_each(|node| node.signal(Signal::CONT));
    let addresses = nodes.each_ref().map(|node| node.http[0]);
    assert_eq!(send_until_accepted(&addresses, 0, 1), first);
    for event in 2..=last_event {
        send_until_accepted(&addresses, 0, event);
    }
    eventually("each event is stored once", SOON, || waiting_tasks(&nodes[0]) == last_event);
}

#[test]
#[ignore = "ci: slow"]
fn requests_wait_through_an_upgrade() {
    let dir = Folder::new();
    let handler = Handler::start();
    let installation = Installation::new();
    let options = Options::default().arg("--data-dir").arg(dir.path("data").display().to_string());
    let node = Node::start_with(installation.options(options));
    apply(node.admin, &(route(&[("/id", "id: '${header:Key}', delay: 1h")]) + &handler.job("")));

    let addresses = [node.http[0]];
    let admin = node.admin;
    let send_once = |event: usize| {
        let headers = format!("Key: {event}\r\n");
        run_of(&post(&node, "/id", &headers, b"a"))
    };

    let mut runs = vec![send_until_accepted(&addresses, 0, 0)];
    thread::scope(|scope| {
        let upgrade = scope.spawn(|| must(admin, &["upgrade"]));
        while !upgrade.is_finished() && runs.len() < MAX_EVENTS_OF_UPGRADE {
            runs.push(send_once(runs.len()));
        }
    });
    runs.push(send_once(runs.len()));

    must_soon(admin, &["job", "ls"]);
    assert_eq!(waiting_tasks(&node), runs.len());
    assert_eq!(send_until_accepted(&addresses, 0, 0), runs[0]);
}

/// Sends an event to one node after the other until it is accepted, and returns its run.
fn send_until_accepted(nodes: &[SocketAddr], first: usize, event: usize) -> u64 {
    let bytes = request("/id", &format!("Key: {event}\r\n"), format!("évent {event}").as_bytes());
    let attempt = |node: &SocketAddr| {
        let mut client = HttpClient::try_connect(*node).ok()?;
        client.try_send(&bytes).ok()?;
        client.try_answer(false).ok().filter(|response| response.status == 202)
    };

    let mut nodes = nodes.iter().cycle().skip(first);
    let mut accepted = None;
    eventually("a node accepts the event", SOON, || {
        accepted = nodes.next().and_then(attempt);
        accepted.is_some()
    });
    run_of(&accepted.expect("a response"))
}

#[test]
#[ignore = "ci: slow"]
fn accepted_requests_survive_the_loss_of_the_leader_and_of_the_handler() {
    const EVENTS: usize = 100;

    let dir = Folder::new();
    let handler = Handler::start();
    handler.is_down.store(true, Ordering::SeqCst);
    let mut nodes = cluster(&dir, start(&dir, "a", &["--worker"]));
    let job = handler.job("retries: {limit: 20, backoff: 2s, maxBackoff: 20s}");
    apply_soon(nodes[0].admin, &(route(&[("/id", "id: '${header:Key}'")]) + &job));

    // Each event goes to all three nodes at once.
    let addresses = nodes.each_ref().map(|node| node.http[0]);
    let (halfway, arrivals) = mpsc::sync_channel(0);
    let runs = thread::scope(|scope| {
        // A panic drops the receiver, which releases the senders.
        let arrivals = arrivals;
        let senders = [0, 1, 2].map(|first| {
            let halfway = &halfway;
            let send = move |event| {
                if event == EVENTS / 2 {
                    _ = halfway.send(());
                }
                send_until_accepted(&addresses, first, event)
            };
            scope.spawn(move || (0..EVENTS).map(send).collect::<Vec<_>>())
        });

        send_until_accepted(&addresses, 0, 0);
        let leader = scheduler(&nodes);
        // The senders wait for this, so the leader fails amid their second half.
        for _ in &senders {
            arrivals.recv_timeout(SOON).expect("a sender");
        }
        kill(&mut nodes[leader]);
        senders.map(|sender| sender.join().expect("a sender"))
    });
    assert!(runs[0] == runs[1] && runs[1] == runs[2], "{runs:?}");

    handler.is_down.store(false, Ordering::SeqCst);
    let mut task_ids = BTreeMap::<String, BTreeSet<String>>::new();
    eventually("all are delivered", SOON, || {
        for delivery in handler.deliveries() {
            let id = delivery.header("corelane-task-id").expect("an ID").to_owned();
            task_ids.entry(delivery.body).or_default().insert(id);
        }
        task_ids.len() == EVENTS
    });
    assert!((0..EVENTS).all(|event| task_ids[&format!("évent {event}")].len() == 1));
}
