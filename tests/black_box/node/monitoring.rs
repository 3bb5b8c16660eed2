//! Tests of problem reports in `corelane status` and in Prometheus alerts, `corelane tap`, the
//! console's key browser, and the man pages and shell completions.

use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use support::commands::{Message, must, run_with};
use support::control_api::{ApiError, ControlApi};
use support::http_client::HttpClient;
use support::http_node::{Folder, counter, manifests};
use support::http_server::Upstream;
use support::node::binary;
use support::{Node, Options, eventually, http, tools};

use super::alerts::Scrape;

const LIMIT: Duration = Duration::from_secs(60);

const POLICY: &str = "apiVersion: corelane.dev/v1\nkind: RateLimitPolicy\nmetadata: {name: trial}\n\
    spec:\n  dryRun: true\n  targetRefs: [{group: gateway.networking.k8s.io, kind: HTTPRoute, name: test}]\n  \
    limits: [{name: hourly, rate: 2, period: 1h}]\n";

/// Starts a node with a route named `test` to `upstream`.
fn start(dir: &Folder, upstream: &Upstream, flags: &[&str]) -> (Node, ControlApi) {
    let data = dir.path("data");
    let options = Options::default().arg("--data-dir").arg(data.display().to_string());
    let node = Node::start_with(flags.iter().fold(options, |options, flag| options.arg(*flag)));
    let api = ControlApi::new(node.admin, &data);
    api.apply(&manifests(&[upstream.addr], "", POLICY)).expect("the documents are valid");
    (node, api)
}

#[test]
#[ignore = "ci: slow"]
fn faults_reach_status_and_the_alerts() {
    let (dir, upstream) = (Folder::new(), Upstream::start());
    let (node, _) = start(&dir, &upstream, &["--maxmemory", "8mb", "--durability", "none"]);
    let job = |name: &str, action: &str| {
        format!(
            "---\napiVersion: corelane.dev/v1\nkind: ScheduledJob\nmetadata: {{name: {name}}}\nspec: {{schedule: '@yearly', {action}}}\n"
        )
    };
    let failing = format!("http: {{url: 'http://{}/status/500'}}", upstream.addr);
    let jobs = job("stuck", "command: {argv: ['true']}") + &job("failing", &failing);
    assert!(run_with(node.admin, &["apply", "-"], &jobs).good);
    let mut round = 0;
    eventually("apply warns about a job without a worker", LIMIT, || {
        round += 1;
        let changed = job("stuck", &format!("command: {{argv: [echo, '{round}']}}"));
        run_with(node.admin, &["apply", "-"], &changed).err.contains("job stuck: cannot start")
    });
    must(node.admin, &["job", "run", "failing"]);

    let (mut redis, mut client, value) =
        (node.client(), HttpClient::connect(node.http[0]), "x".repeat(500_000));
    let expected = [
        "cache_full: This node",
        "http_errors: Route test",
        "job_blocked: Job stuck",
        "job_failed: Job failing",
        "memory_high: This node",
    ];
    let mut page = String::new();
    eventually("status and the metric have all faults", LIMIT, || {
        for _ in 0..5 {
            round += 1;
            redis.command(&["SET", &round.to_string(), &value]);
            client.get("/status/500");
        }
        let status = must(node.admin, &["status"]);
        page = http::get(node.admin, "/metrics").2;
        expected.iter().all(|problem| {
            let kind = format!("{{kind=\"{}\"", problem.split(':').next().unwrap_or_default());
            status.contains(problem)
                && page.lines().any(|it| it.contains(&kind) && it.ends_with(" 1"))
        })
    });
    must(node.admin, &["job", "pause", "failing"]);
    eventually("pausing dismisses the failure", LIMIT, || {
        !must(node.admin, &["status"]).contains("job_failed")
    });
    let succeeds = |flags: &[&str]| run_with(node.admin, &[&["status"], flags].concat(), "").good;
    assert!(succeeds(&["--exit-code"]) && succeeds(&["--strict"]));
    assert!(!succeeds(&["--strict", "--exit-code"]));
    let alerts = [
        "CorelaneCriticalProblem/cache_full",
        "CorelaneCriticalProblem/http_errors",
        "CorelaneProblem/job_blocked",
        "CorelaneProblem/job_failed",
    ];
    Scrape::parse(&page).assert_alerts(&dir, &alerts, &["CorelaneCriticalProblem/no_quorum"]);

    assert!(page.contains("corelane_job_last_success_timestamp_seconds{job_name=\"stuck\"} 0\n"));
    assert_eq!(node.metric("corelane_maxmemory_bytes"), f64::from(8 << 20));
    assert!(
        node.metric("process_resident_memory_bytes") > 4e6 && node.metric("process_open_fds") > 3.0
    );
    assert_job_searches(&node);
}

fn assert_job_searches(node: &Node) {
    assert_eq!(http::get(node.admin, "/api/v1/jobs/search?after=x").0, 400);
    for (query, first) in [
        ("only=failed", "failing"),
        ("sort=last", "failing"),
        ("sort=next&q=uck", "stuck"),
        ("after=0:failing", "stuck"),
    ] {
        let page = http::get(node.admin, &format!("/api/v1/jobs/search?{query}")).2;
        let page: Value = serde_json::from_str(&page).expect("JSON");
        assert_eq!(
            (&page["total"], &page["jobs"][0]["name"]),
            (&json!(1), &json!(first)),
            "{query}"
        );
    }
}

#[test]
fn a_hung_backend_reaches_status_on_a_node_without_responses() {
    let dir = Folder::new();
    let upstream = Upstream::start();
    let (node, _) = start(&dir, &upstream, &[]);

    eventually("status names the route", LIMIT, || {
        let mut clients: Vec<_> = (0..4).map(|_| HttpClient::connect(node.http[0])).collect();
        for client in &mut clients {
            client.reset_on_drop();
            client.send("GET /hold HTTP/1.1\r\nHost: test\r\n\r\n");
        }

        // A request counts as abandoned only after a second.
        std::thread::sleep(Duration::from_millis(1500));
        drop(clients);

        must(node.admin, &["status"]).contains("http_errors: Route test")
    });
}

#[test]
fn each_limit_counts_requests_commands_and_checks_once() {
    let (dir, upstream) = (Folder::new(), Upstream::start());
    let (node, api) = start(&dir, &upstream, &["--shards", "3", "--key-shards", "3"]);
    let enforced = POLICY.replace("trial", "enforced").replace("  dryRun: true\n", "");
    api.apply(&enforced.replace("hourly, rate: 2,", "plain, rate: 9,")).expect("a valid policy");
    // The connections land on several shards, so some checks travel to the bucket's shard.
    (0..8).for_each(|_| _ = HttpClient::connect(node.http[0]).get("/bytes/1"));
    let mut redis = node.client();
    for bucket in ["plain", "plain", "plain", "hourly", "unconfigured"] {
        redis.call(&format!("CL.THROTTLE {bucket} 0 1 1 0"));
        redis.call(&format!("CL.THROTTLE {bucket} 0 1 1"));
    }
    for (limit, cost) in [("plain", 0), ("plain", 1), ("hourly", 1)] {
        api.post("/api/v1/limits/check", &json!({"limit": limit, "cost": cost}))
            .expect("a decision");
    }
    let decisions = |limit: &str| {
        ["admitted", "rejected", "dry_run_rejected"].map(|result| {
            let labels = format!("limit=\"{limit}\",result=\"{result}\"");
            counter(&node, "corelane_limit_decisions_total", &[&labels])
        })
    };
    assert_eq!([decisions("plain"), decisions("hourly")], [[9, 3, 0], [2, 0, 8]]);
}

/// Runs `corelane tap` with these flags, and repeats `traffic` until it has printed one event.
pub(crate) fn tap(node: &Node, flags: &str, mut traffic: impl FnMut()) -> Value {
    let args = format!("tap --count 1 --duration 60s -o json {flags}");
    let admin = node.admin;
    std::thread::scope(|scope| {
        let tap = scope.spawn(|| run_with(admin, &args.split(' ').collect::<Vec<_>>(), ""));
        eventually("the tap has ended", 2 * LIMIT, || {
            traffic();
            tap.is_finished()
        });
        let Message { good, out, err } = tap.join().expect("the tap has run");
        assert!(good && !out.contains("hunter2"), "{out}{err}");
        serde_json::from_str(&out).expect("one event")
    })
}

#[test]
#[ignore = "ci: slow"]
fn the_tap_and_the_key_browser_show_no_secret_without_a_role() {
    let (dir, upstream) = (Folder::new(), Upstream::start());
    // The digest is that of the token `secret`.
    let reader =
        "reader read sha256:2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b";
    let access = format!("--admin-access={}", dir.write("access", reader).display());
    let (node, api) = start(&dir, &upstream, &["--shards", "3", "--key-shards", "3", &access]);
    let (mut client, mut redis) = (HttpClient::connect(node.http[0]), node.client());
    let mut traffic = || {
        client.get("/bytes/1");
        client.send("GET /status/503?token=hunter2 HTTP/1.1\r\nHost: a\r\nCookie: hunter2\r\n\r\n");
        client.response();
        client.get("/slow/30/1");
        redis.call("AUTH hunter2");
        redis.call("SET greeting hunter2");
        redis.call("LPUSH greeting hunter2");
        redis.command(&["GETDEL", "a\tb"]);
        redis.call("MSET a hunter2 b hunter2 c hunter2");
    };
    let failed = tap(&node, "--route test --status 5xx", &mut traffic);
    assert!(
        failed["target"].as_str().is_some_and(|it| it.ends_with("/status/503?token=REDACTED")),
        "{failed}"
    );
    assert_eq!(failed["endpoint"], upstream.addr.to_string());
    let slow = tap(&node, "--path /slow --slower-than 30ms", &mut traffic);
    let phases = slow["phasesUs"].as_object().expect("phases");
    assert_eq!(phases.values().filter_map(Value::as_u64).sum::<u64>(), slow["durationUs"]);
    assert_eq!(phases.len(), 4, "{slow}");
    for (flags, expected) in [
        ("--key gree* --status error", json!(["LPUSH", "greeting", "WRONGTYPE"])),
        ("--command mset", json!(["MSET", "a", null])),
        ("--command auth", json!(["AUTH", "", "ERR"])),
    ] {
        let event = tap(&node, flags, &mut traffic);
        assert_eq!(json!([event["operation"], event["target"], event["error"]]), expected);
    }
    assert_eq!(tap(&node, "--command getdel", &mut traffic)["keyHex"], "610962");
    assert!(
        run_with(node.admin, &["tap", "--token", "wrong"], "")
            .err
            .contains("does not know this token")
    );
    let conflict = api.post("/api/v1/tap", &json!({"id": 1, "filter": {"route": "a", "key": "b"}}));
    assert!(matches!(conflict, Err(ApiError::Refused(400, _))), "{conflict:?}");

    assert_key_browser(&dir, &node, &api);
}

fn assert_key_browser(dir: &Folder, node: &Node, api: &ControlApi) {
    let mut redis = node.client();
    (0..300)
        .for_each(|n| _ = redis.call(&format!("HSET user:{n} name {}", "x".repeat(10 * n + 1))));
    let all_pages = |query: &str| {
        let (mut keys, mut cursor) = (Vec::new(), json!(0));
        eventually("the scan has ended", LIMIT, || {
            let Ok(page) = api.get(&format!("/api/v1/cache/keys?{query}&cursor={cursor}")) else {
                return false;
            };
            keys.extend(page["keys"].as_array().expect("keys").iter().cloned());
            cursor = page["cursor"].clone();
            cursor == 0
        });
        keys
    };
    assert_eq!(all_pages("match=user:*&limit=20").len(), 300);
    redis.command(&["SET", &"long".repeat(2_000), &"x".repeat(100_000)]);
    let largest =
        all_pages("sort=size&limit=1").into_iter().max_by_key(|key| key["bytes"].as_u64());
    assert_eq!(largest.expect("a key")["key"], "long".repeat(64) + "...");
    eventually("the value is shown", LIMIT, || {
        api.get("/api/v1/cache/value?key=user:0")
            .is_ok_and(|it| it["elements"] == json!([["name", "x"]]))
    });
    for path in ["/api/v1/cache/keys", "/api/v1/cache/value?key=greeting"] {
        assert_eq!(http::get(node.admin, path).0, 401, "{path}");
    }
    dir.write("admin.token", "secret");
    let reader = ControlApi::new(node.admin, &dir.0);
    assert!(reader.post("/api/v1/tap", &json!({"id": 1, "last": true})).is_ok());
    assert!(matches!(reader.get("/api/v1/cache/value?key=a"), Err(ApiError::Refused(403, _))));
}

#[test]
fn completions_and_man_pages_cover_the_visible_commands() {
    let dir = Folder::new();
    let script = tools::must(Command::new(binary()).args(["completions", "bash"]), LIMIT);
    let complete = "COMP_WORDS=(corelane tap --slo); COMP_CWORD=2; _corelane corelane --slo tap; echo $COMPREPLY";
    let file = dir.write("complete.bash", &format!("{script}\n{complete}"));
    assert_eq!(tools::must(Command::new("bash").arg(file), LIMIT), "--slower-than\n");
    assert!(!script.contains("demo-child"));
    tools::must(Command::new(binary()).arg("man").arg(&dir.0), LIMIT);
    let page =
        std::fs::read_to_string(dir.path("corelane-job-run.1")).expect("a page for each command");
    assert!(page.contains("param"), "{page}");
}
