//! The alert rules and the dashboard of `packaging/`, checked with promtool.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use rustix::process::{Pid, Resource, Rlimit, prlimit};
use serde_json::{Value, json};
use support::http_client::HttpClient;
use support::http_node::{Folder, configured, counter, manifests, reload};
use support::http_server::Upstream;
use support::{Node, Options, eventually, http, root, tools};

const LIMIT: Duration = Duration::from_secs(60);

fn promtool(action: &str, file: &Path) {
    tools::must(Command::new("promtool").args([action, "rules"]).arg(file), LIMIT);
}

/// The samples of a node's `/metrics`, by series.
pub(crate) struct Scrape(BTreeMap<String, f64>);

impl Scrape {
    pub(crate) fn parse(page: &str) -> Self {
        let samples = page.lines().filter(|line| !line.starts_with('#'));
        let sample = |line: &str| {
            let (series, value) = line.rsplit_once(' ').expect("a sample");
            (series.to_owned(), value.parse().expect("a number"))
        };
        Self(samples.map(sample).collect())
    }

    fn of(node: &Node) -> Self {
        Self::parse(&http::get(node.admin, "/metrics").2)
    }

    /// Checks which alerts fire after 20 minutes, if gauges keep their values, and counters grow
    /// by their values in each minute. An expected alert is `NAME` or `NAME/KIND`.
    pub(crate) fn assert_alerts(&self, dir: &Folder, firing: &[&str], silent: &[&str]) {
        let rules = root().join("packaging/alerts.yaml");
        let text = std::fs::read_to_string(&rules).expect("the rules");
        let series = self.0.iter().filter_map(|(series, value)| {
            let name = series.split('{').next()?;
            let is_counter = name.ends_with("_total") || name.ends_with("_bucket");
            let values = if is_counter { format!("0+{value}x20") } else { format!("{value}x20") };
            text.contains(name).then(|| json!({"series": series, "values": values}))
        });
        let query = |alert: &str, is_firing: bool| {
            let (name, kind) = alert.split_once('/').unwrap_or((alert, ".*"));
            let labels = format!(r#"alertname=~"{name}",kind=~"{kind}",alertstate="firing""#);
            let expected = Vec::from_iter(is_firing.then(|| json!({"labels": "{}", "value": 1})));
            json!({"expr": format!("max(ALERTS{{{labels}}})"), "eval_time": "20m", "exp_samples": expected})
        };
        let queries = firing.iter().map(|alert| query(alert, true));
        let queries = queries.chain(silent.iter().map(|alert| query(alert, false)));
        let test = json!({
            "interval": "1m",
            "input_series": series.collect::<Vec<_>>(),
            "promql_expr_test": queries.collect::<Vec<_>>(),
        });
        let file = json!({"rule_files": [rules], "tests": [test]});
        promtool("test", &dir.write("faults.yaml", &file.to_string()));
    }
}

#[test]
#[ignore = "ci: needs promtool"]
fn each_alert_fires_for_its_series() {
    promtool("test", &root().join("tests/black_box/node/alert_cases.yaml"));
}

#[test]
#[ignore = "ci: needs promtool"]
fn the_metrics_of_real_faults_fire_their_alerts() {
    let (dir, upstream) = (Folder::new(), Upstream::start());
    let file = dir.write("config.yaml", &manifests(&[upstream.addr], "", ""));
    let options = Options::default().arg("--limit-buckets=8").arg("--access-log=/dev/full");
    let node = Node::start_with(configured(options, &file));
    let alerts = [
        "CorelaneRouteErrors",
        "CorelaneRouteSlow",
        "CorelaneFileDescriptorsLow",
        "CorelaneReloadRejected",
        "CorelaneLimitBucketsFull",
        "CorelaneAccessLogLosesLines",
    ];
    Scrape::of(&node).assert_alerts(&dir, &[], &alerts);

    let (mut client, mut redis) = (HttpClient::connect(node.http[0]), node.client());
    (0..3).for_each(|_| _ = client.get("/status/500"));
    client.get("/slow/1100/1");
    dir.write("config.yaml", "kind: Unknown");
    assert!(!reload(&node));
    let mut bucket = 0;
    eventually("no bucket is free, and the access log has failed", LIMIT, || {
        for _ in 0..100 {
            bucket += 1;
            redis.call(&format!("CL.THROTTLE {bucket} 0 1 3600"));
        }
        counter(&node, "corelane_limit_full_total", &[]) > 0
            && counter(&node, "corelane_access_log_lines_total", &["fate=\"failed\""]) > 0
            && counter(&node, "corelane_route_requests_total", &[]) == 4
    });
    // Enough descriptors that the last 5 % leave room for a scrape.
    let _idle: Vec<_> = (0..300).map(|_| node.client()).collect();
    eventually("the clients are accepted", LIMIT, || node.metric("process_open_fds") > 300.0);
    let max_fds = Some((node.metric("process_open_fds") / 0.95) as u64);
    let limit = Rlimit { current: max_fds, maximum: max_fds };
    prlimit(Pid::from_raw(node.pid() as i32), Resource::Nofile, limit).expect("a lower limit");
    Scrape::of(&node).assert_alerts(&dir, &alerts, &[]);
}

#[test]
#[ignore = "ci: needs Helm"]
fn the_chart_renders_its_monitoring_objects() {
    let dir = Folder::new();
    let mut helm = Command::new(tools::kubernetes("helm"));
    helm.env("HOME", &dir.0).args(["template", "corelane", "--set", "mesh.enabled=true"]);
    for object in ["serviceMonitor", "prometheusRule", "dashboard"] {
        helm.args(["--set", &format!("monitoring.{object}.enabled=true")]);
    }
    helm.args(["--show-only", "templates/monitoring.yaml"]);
    let objects = tools::must(helm.arg(root().join("packaging/helm/corelane")), LIMIT);
    let rest = |kind: &str, field: &str| {
        let object = objects.split("\n---").find(|it| it.contains(&format!("\nkind: {kind}\n")));
        object.and_then(|it| it.split_once(field)).expect(kind).1
    };
    assert!(rest("ServiceMonitor", "endpoints:").contains("port: metrics"));
    assert!(rest("PodMonitor", "relabelings:").contains(":15020"));
    promtool("check", &dir.write("rules.yaml", rest("PrometheusRule", "\nspec:")));
    let dashboard: Value = serde_json::from_str(rest("ConfigMap", ".json: |")).expect("JSON");
    assert_eq!(dashboard["uid"], "corelane");
}

#[test]
#[ignore = "ci: needs promtool"]
fn the_queries_of_the_dashboard_parse() {
    let text = std::fs::read(root().join("packaging/grafana.json")).expect("the dashboard");
    let dashboard: Value = serde_json::from_slice(&text).expect("JSON");
    let panels = dashboard["panels"].as_array().expect("panels");
    let targets = panels.iter().filter_map(|panel| panel["targets"].as_array()).flatten();
    let rule = |(n, target): (usize, &Value)| {
        let query = target["expr"].as_str().expect("a query");
        json!({"record": format!("query{n}"), "expr": query.replace("$__rate_interval", "1m")})
    };
    let rules: Vec<_> = targets.enumerate().map(rule).collect();
    assert!(rules.len() > 40, "{rules:?}");
    let file = json!({"groups": [{"name": "dashboard", "rules": rules}]});
    promtool("check", &Folder::new().write("dashboard.yaml", &file.to_string()));
}
