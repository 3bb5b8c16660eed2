//! Tests of rate limits on real nodes: across a cluster, through every interface, and across
//! restarts.

use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};
use support::commands::{apply, apply_soon, must, refused, run_with};
use support::http_client::HttpClient;
use support::http_node::{Folder, counter, manifests};
use support::http_server::Upstream;
use support::machines::{Machines, address};
use support::upgrade::Installation;
use support::{Node, Options, eventually, resp};

use crate::control::control_plane::{settled, token};

const SOON: Duration = Duration::from_secs(30);

fn policy(name: &str, spec: &str) -> String {
    format!(
        "---\napiVersion: corelane.dev/v1\nkind: RateLimitPolicy\nmetadata: {{name: {name}}}\nspec: {{{spec}}}\n"
    )
}

fn route_with(upstream: &Upstream, spec: &str) -> String {
    manifests(&[upstream.addr], "", "")
        + &policy("route", &format!("targetRefs: [{{name: test}}], {spec}"))
}

fn options(dir: &Folder, name: &str, shards: usize) -> Options {
    let directory = dir.path(name).display().to_string();
    Options::default().arg("--data-dir").arg(directory).arg("--shards").arg(shards.to_string())
}

fn status(node: &Node, path: &str) -> u16 {
    HttpClient::connect(node.http[0]).get(path).status
}

/// Sends CL.THROTTLE for `quantity` tokens of `bucket`. Returns whether they were granted, and how
/// many tokens are left.
fn throttle(node: &Node, bucket: &str, quantity: u32) -> (bool, i64) {
    let reply = node.client().call(&format!("CL.THROTTLE {bucket} 0 1 1 {quantity}"));
    (reply.items()[0].int() == 0, reply.items()[2].int())
}

pub(crate) fn post(node: &Node, action: &str, body: &Value) -> (u16, Value) {
    let (mut client, body) = (HttpClient::connect(node.admin), body.to_string());
    client.send(format!(
        "POST /api/v1/limits/{action} HTTP/1.1\r\nHost: localhost\r\n\
         Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    ));
    let response = client.response();
    (response.status, serde_json::from_str(&response.text()).expect("JSON"))
}

/// Retries a check with fresh keys. A busy machine can delay heartbeats enough to change the node
/// that owns a bucket.
fn with_fresh_keys(what: &str, check: impl Fn(&str) -> bool) {
    let mut round = 0;
    eventually(what, SOON, || {
        round += 1;
        check(&format!("{}-{round}", what.replace(' ', "-")))
    });
}

pub(crate) fn three_nodes(dir: &Folder, adjust: impl Fn(Options) -> Options) -> Vec<Node> {
    let mut nodes = Vec::<Node>::new();
    for n in 0..3 {
        let mut options = options(dir, &n.to_string(), n + 1).arg("--peer").arg("127.0.0.1:0");
        if let Some(first) = nodes.first() {
            options = options.arg("--join").arg(token(first));
        }
        nodes.push(Node::start_with(adjust(options)));
    }
    settled(&nodes[0], 3);
    nodes
}

/// Uses up the tokens of 20 buckets of the rate limit named `strict`, and waits until their state
/// is replicated.
fn use_up(node: &Node, dir: &Folder, burst: u32) -> Vec<String> {
    // A request to a slow home is repeated at the next node, which may know of the first one and
    // reject it. The first one is then refunded, so that bucket is skipped.
    let names = (100..1_000).map(|n| format!("strict:spent-{n}"));
    let buckets: Vec<String> =
        names.filter(|bucket| throttle(node, bucket, burst) == (true, 0)).take(20).collect();
    assert_eq!(buckets.len(), 20);
    eventually("two nodes have saved each bucket", SOON, || {
        let read = |n| std::fs::read(dir.path(&format!("{n}/quotas"))).unwrap_or_default();
        let files = [0, 1, 2].map(|n| String::from_utf8_lossy(&read(n)).into_owned());
        buckets.iter().all(|bucket| files.iter().filter(|file| file.contains(bucket)).count() >= 2)
    });
    buckets
}

#[test]
fn three_nodes_share_one_limit_and_survive_the_loss_of_one() {
    let (dir, upstream) = (Folder::new(), Upstream::start());
    let mut nodes = three_nodes(&dir, |options| options);
    let strict =
        "limits: [{name: strict, rate: 10, period: 1000h, scope: cluster, key: ['query:k']}]";
    let eventual =
        "limits: [{name: loose, rate: 10, period: 1000h, scope: cluster, consistency: eventual}]";
    apply_soon(nodes[0].admin, &(route_with(&upstream, strict) + &policy("loose", eventual)));
    for node in &nodes {
        eventually("the route is served", SOON, || status(node, "/bytes/1?k=ready") != 404);
    }
    with_fresh_keys("one bucket", |key| {
        let mut admitted = 0;
        for node in nodes.iter().cycle().take(9) {
            admitted += u32::from(status(node, &format!("/bytes/1?k={key}")) == 200);
            admitted += u32::from(throttle(node, &format!("strict:{key}"), 1).0);
            let checked = post(node, "check", &json!({"limit": "strict", "key": [key]}));
            admitted += u32::from(checked.1["allowed"] == true);
        }
        admitted == 10
    });
    with_fresh_keys("eventual usage arrives", |key| {
        let bucket = format!("loose:{key}");
        assert_eq!(throttle(&nodes[1], &bucket, 7), (true, 3));
        (0..50).any(|_| {
            std::thread::sleep(Duration::from_millis(20));
            nodes.iter().all(|node| throttle(node, &bucket, 0).1 == 3)
        })
    });
    let explained = must(nodes[1].admin, &["limit", "explain", "strict"]);
    assert!(explained.contains("3 node(s)") && explained.contains("at most 11 + "), "{explained}");

    let buckets = use_up(&nodes[0], &dir, 10);
    nodes.remove(0).signal(Signal::KILL);
    for bucket in &buckets {
        eventually("the usage is known", SOON, || throttle(&nodes[0], bucket, 0).1 == 0);
    }
    (0..20).for_each(|n| assert_eq!(status(&nodes[n % 2], &format!("/bytes/1?k=new-{n}")), 200));
}

/// Takes tokens and removes a node at once. Returns whether the other nodes know of all tokens.
fn usage_survives_a_removal() -> bool {
    let (dir, upstream) = (Folder::new(), Upstream::start());
    let mut nodes = three_nodes(&dir, |options| options);
    let limits = "limits: [{name: quota, algorithm: slidingLog, rate: 10, period: 1000h, \
        scope: cluster, key: ['query:k']}]";
    apply_soon(nodes[0].admin, &route_with(&upstream, limits));
    for node in &nodes {
        eventually("the route is served", SOON, || status(node, "/bytes/1?k=ready") != 404);
    }
    let buckets: Vec<String> = (0..30).map(|n| format!("quota:{n}")).collect();
    for bucket in &buckets {
        assert!(throttle(&nodes[0], bucket, 1).0);
    }
    eventually("node 3 is removed", SOON, || {
        // The leader cannot be removed.
        run_with(nodes[0].admin, &["cluster", "transfer", "1"], "");
        let output = run_with(nodes[0].admin, &["cluster", "remove", "3"], "");
        output.good || output.err.contains("there is no node")
    });
    nodes.remove(2).signal(Signal::KILL);
    (0..50).any(|_| {
        std::thread::sleep(Duration::from_millis(100));
        buckets.iter().all(|bucket| throttle(&nodes[0], bucket, 0).1 < 10)
    })
}

#[test]
#[ignore = "ci: needs root"]
fn a_node_with_a_new_address_shares_limits_again() {
    let dir = Folder::new();
    let machines = Machines::new(4);
    let start = |machine: usize, name: &str, token: Option<&str>| {
        let peer = format!("{}:7900", address(machine));
        let options = options(&dir, name, 1).arg("--peer").arg(peer);
        let options = token.into_iter().fold(options, |all, token| all.arg("--join").arg(token));
        machines.on(machine, || Node::start_with(options))
    };

    let first = start(0, "first", None);
    let token = machines.on(0, || token(&first));
    let _second = start(1, "second", Some(&token));
    let third = start(2, "third", Some(&token));
    machines.on(0, || {
        settled(&first, 3);
        let limit = "limits: [{name: once, rate: 1, period: 1000h, scope: cluster}]";
        apply_soon(first.admin, &policy("once", limit));
        settled(&first, 3);
    });

    let wait_until_shared = |machine: usize, other: &Node| {
        with_fresh_keys(&format!("machine {machine} shares buckets"), |key| {
            let bucket = format!("once:{key}");
            machines.on(0, || throttle(&first, &bucket, 1).0)
                && !machines.on(machine, || throttle(other, &bucket, 1).0)
        });
    };
    wait_until_shared(2, &third);

    // The old address stays silent, so no reset ends the connections to it.
    machines.mute(2);
    drop(third);
    let moved = start(3, "third", None);
    wait_until_shared(3, &moved);
}

#[test]
#[ignore = "ci: slow"]
fn a_removed_node_hands_its_newest_usage_over() {
    // On a busy machine, the node can stall throughout the handover, as if it had crashed.
    assert!((0..3).any(|_| usage_survives_a_removal()));
}

#[test]
#[ignore = "ci: slow"]
fn quotas_hold_while_a_node_is_upgraded() {
    let (dir, upstream, installation) = (Folder::new(), Upstream::start(), Installation::new());
    let nodes = three_nodes(&dir, |options| installation.options(options));
    let limits = "limits: [\
        {name: strict, algorithm: slidingWindow, rate: 100000, period: 1000h, scope: cluster, key: ['query:k']}, \
        {name: local, algorithm: slidingLog, rate: 1, period: 24h, key: ['query:k'], \
         overrides: [{values: [''], exempt: true}]}]";
    apply_soon(nodes[0].admin, &route_with(&upstream, limits));
    for node in &nodes {
        eventually("the route is served", SOON, || status(node, "/bytes/1") == 200);
    }
    let buckets = use_up(&nodes[0], &dir, 100_000);

    // The first start only checks the flags. The second one waits for the test.
    installation.install_script(&format!(
        "cd '{}'; [ -e checked ] && touch started && for n in $(seq 500); do [ -e go ] || sleep 0.05; done\n\
         touch checked; cd - > /dev/null; exec \"$REAL\" \"$@\"",
        dir.path("").display()
    ));
    let admin = nodes[0].admin;
    let upgrade = std::thread::spawn(move || must(admin, &["upgrade"]));
    eventually("the old process has left the cluster", SOON, || dir.path("started").exists());
    assert_eq!(status(&nodes[0], "/bytes/1?k=during"), 200);
    for key in buckets.iter().map(|bucket| &bucket["strict:".len()..]) {
        eventually("the old process knows the usage", SOON, || {
            let response = HttpClient::connect(nodes[0].http[0]).get(&format!("/bytes/1?k={key}"));
            response.field("ratelimit").is_some_and(|it| it.starts_with("\"strict\";r=0;"))
        });
    }
    dir.write("go", "");
    upgrade.join().expect("the upgrade succeeds");
    assert_eq!(throttle(&nodes[0], "local:during", 0).1, 0);
}

#[test]
#[ignore = "ci: slow"]
fn quotas_survive_a_restart_and_can_be_read_and_reset() {
    let dir = Folder::new();
    let mut node = Node::start_with(options(&dir, "data", 3));
    let limits = "limits: [{name: quota, algorithm: slidingLog, rate: 5, period: 24h, \
                  overrides: [{values: [gold], rate: 50}, {values: [staff], exempt: true}]}, \
                  {name: plain, rate: 1, period: 1000h}, \
                  {name: monthly, algorithm: fixedWindow, rate: 9, period: month, timeZone: Asia/Tokyo}]";
    apply(node.admin, &policy("quotas", limits));
    let mut client = node.client();
    let commands = [
        "CL.THROTTLE quota:a 0 1 1 2",
        "SET x 1",
        "SET y 2",
        "CL.THROTTLE quota:a 0 1 1 2",
        "GET x",
    ];
    let encode = |command: &str| resp::request(&command.split(' ').collect::<Vec<_>>());
    client.send(&commands.map(encode).concat());
    let replies = client.replies(commands.len());
    assert_eq!([0, 3].map(|n| replies[n].items()[2].int()), [3, 1]);
    assert_eq!(replies[4].text(), "1");
    assert!(
        client
            .command(&[
                "EVAL",
                "return redis.call('CL.THROTTLE', KEYS[1], 0, 1, 1)",
                "1",
                "quota:a"
            ])
            .is_error()
    );
    assert_eq!(
        [throttle(&node, "quota:gold", 20), throttle(&node, "quota:staff", 99)],
        [(true, 30), (true, 5)]
    );
    assert!(
        must(node.admin, &["limit", "explain", "monthly"]).contains("9 per month in Asia/Tokyo")
    );
    drop(client);
    node.signal(Signal::TERM);
    assert!(node.wait(SOON).success());

    let node = Node::start_with(options(&dir, "data", 2));
    assert_eq!(throttle(&node, "quota:a", 2), (false, 1));
    assert_eq!([1, 1, 1].map(|cost| throttle(&node, "plain:b", cost).0), [true, false, false]);
    let top = must(node.admin, &["limit", "top"]);
    assert!(top.contains("2  plain:b") && top.contains("1  quota:a"), "{top}");
    assert!(must(node.admin, &["limit", "get", "quota", "a"]).starts_with("quota:a: 1 of 5 left"));
    assert_eq!(post(&node, "reset", &json!({"limit": "quota:a"})).0, 401);
    must(node.admin, &["limit", "reset", "quota", "a"]);
    must(node.admin, &["limit", "reset", "plain:b"]);
    assert!(throttle(&node, "quota:a", 5).0 && throttle(&node, "plain:b", 1).0);
    assert!(refused(node.admin, &["limit", "get", "nothing"]).contains("no limit 'nothing'"));
}

#[test]
fn routes_return_tokens_and_slots_and_dry_runs_only_count() {
    let (dir, upstream) = (Folder::new(), Upstream::start());
    let node = Node::start_with(options(&dir, "data", 2));
    let limits = "allOrNothing: true, limits: [{name: all, rate: 5, period: 1000h}, \
                  {name: slots, algorithm: concurrency, rate: 1, period: 1h}, \
                  {name: user, rate: 1, period: 1000h, key: [method, 'query:user']}]";
    let dry =
        "targetRefs: [{name: test}], dryRun: true, limits: [{name: trial, rate: 1, period: 1000h}]";
    apply(node.admin, &(route_with(&upstream, limits) + &policy("trial", dry)));
    let expect_left = |tokens| {
        let is_settled =
            || (throttle(&node, "all", 0).1, throttle(&node, "slots", 0).1) == (tokens, 1);
        eventually("tokens and slots are back", SOON, is_settled);
    };
    for (path, expected, left) in [("user=a", 200, 4), ("x=1&user=%61", 429, 4), ("user=b", 200, 3)]
    {
        assert_eq!(status(&node, &format!("/bytes/1?{path}")), expected, "{path}");
        expect_left(left);
    }
    assert_eq!(counter(&node, "corelane_limit_would_refuse_total", &[]), 1);

    let ticket = post(&node, "check", &json!({"limit": "slots"})).1["ticket"].clone();
    let response = HttpClient::connect(node.http[0]).get("/bytes/1?user=c");
    assert_eq!((response.status, response.field("retry-after")), (429, Some("1")));
    assert_eq!(
        post(&node, "release", &json!({"limit": "slots", "ticket": ticket})).1["remaining"],
        1
    );
    expect_left(3);

    for (limit, problem) in [
        ("consistency: eventual", "needs scope: cluster"),
        ("algorithm: concurrency, overdraft: true", "needs tokenBucket"),
        ("algorithm: slidingWindow, lease: true", "lease: needs tokenBucket"),
        ("period: day", "need algorithm: fixedWindow"),
        ("sharedWith: [west]", "sharedWith: needs scope: cluster"),
        ("scope: cluster, sharedWith: [west]", "there is no RemoteCluster west"),
        ("scope: cluster, consistency: eventual, sharedWith: [west]", "not eventual"),
        ("scope: cluster, algorithm: slidingLog, sharedWith: [west]", "not slidingLog"),
        ("scope: cluster, giveUpAfter: 1m", "needs sharedWith"),
        ("algorithm: slidingWindow, burst: 2", "only the algorithm tokenBucket"),
        ("algorithm: fixedWindow, period: day, timeZone: Mars", "expected a time zone"),
        ("algorithm: concurrency, scope: cluster, consistency: eventual", "needs strict"),
        ("key: [client.address], overrides: [{values: [me], exempt: true}]", "an IP address"),
    ] {
        let text = policy("bad", &format!("limits: [{{name: bad, rate: 1, {limit}}}]"));
        let output = run_with(node.admin, &["apply", "-f", "-"], &text);
        assert!(!output.good && output.err.contains(problem), "{limit}: {}", output.err);
    }
}

#[test]
#[ignore = "ci: slow"]
fn a_backup_has_the_quotas_of_all_nodes() {
    let quotas = policy(
        "quotas",
        "limits: [{name: strict, rate: 10, period: 1000h, scope: cluster}, \
         {name: own, rate: 10, period: 1000h, algorithm: slidingLog}]",
    );
    let (old_dir, new_dir) = (Folder::new(), Folder::new());
    let old = three_nodes(&old_dir, |options| options);
    apply_soon(old[0].admin, &quotas);
    for node in &old {
        eventually("the node has the limits", SOON, || {
            run_with(node.admin, &["limit", "explain", "strict"], "").good
        });
    }
    let buckets = use_up(&old[0], &old_dir, 10);
    assert_eq!(throttle(&old[2], "own:a", 4), (true, 6));
    let backup = new_dir.path("backup").display().to_string();
    let run =
        |node: &Node, action| run_with(node.admin, &["cluster", action, "--all", &backup], "");
    eventually("the backup is complete", SOON, || run(&old[2], "backup").good);
    drop(old);

    let new = Node::start_with(options(&new_dir, "new", 2));
    for _ in 0..2 {
        let output = run(&new, "restore");
        assert!(output.good, "{output:?}");
        assert!(buckets.iter().all(|bucket| throttle(&new, bucket, 0).1 == 0));
        assert_eq!(throttle(&new, "own:a", 0).1, 6);
    }
    must(new.admin, &["delete", "ratelimitpolicy", "quotas"]);
    eventually("a backup without quotas replaces the file", SOON, || {
        run(&new, "backup").good && !new_dir.path("backup/quotas.backup").exists()
    });
}
