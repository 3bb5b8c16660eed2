//! Checks docs/reference/metrics.md against the admin port. `CORELANE_UPDATE=1 ./test quick
//! metrics_page` regenerates the page.

use std::collections::BTreeSet;

use support::{Node, Options, http, root};

#[test]
fn the_page_is_up_to_date() {
    // Some metrics exist only with several shards.
    let node = Node::start_with(Options::driver("epoll").arg("--shards").arg("2"));
    let page = page_of(&http::get(node.admin, "/metrics").2);
    let path = root().join("docs/reference/metrics.md");
    if std::env::var_os("CORELANE_UPDATE").is_some() {
        std::fs::write(&path, &page).expect("write the page");
    }
    let stored = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(
        stored == page,
        "docs/reference/metrics.md is stale; the first lines say how to regenerate it"
    );
}

#[test]
fn the_dashboard_and_the_alerts_query_only_existing_metrics() {
    let root = root();
    let read =
        |path: &str| std::fs::read_to_string(root.join(path)).expect("a file of the project");
    let pages = read("docs/reference/metrics.md") + &read("docs/proxy/mesh.md");
    for file in ["grafana.json", "alerts.yaml"] {
        let text = read(&format!("packaging/{file}"));
        assert!(
            text == read(&format!("packaging/helm/corelane/files/{file}")),
            "copy {file} into the chart"
        );
        let names: BTreeSet<&str> = text
            .split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_')
            .filter(|word| word.starts_with("corelane_") || word.starts_with("process_"))
            .collect();
        assert!(names.len() > 10, "{names:?}");
        for name in names {
            let name = name.trim_end_matches("_bucket"); // histogram suffix
            assert!(pages.contains(&format!("`{name}`")), "{name} is no metric");
        }
    }
}

/// Labels of the metric families that have no samples on a fresh node.
const LATE_LABELS: &[(&str, &str)] = &[
    ("corelane_job_last_success_timestamp_seconds", "`job_name`"),
    ("corelane_job_failures_total", "`job_name`"),
    ("corelane_queue_tasks", "`job_name`; `state`: `waiting`, `running`, `failed`"),
    ("corelane_queue_oldest_age_seconds", "`job_name`"),
    ("corelane_queue_attempts_total", "`job_name`; `result`: `succeeded`, `failed`"),
    (
        "corelane_certificate_expiry_timestamp_seconds",
        "`certificate`: a file, a Secret, `client-ca`, `client-ca:HOST`, `client-ca:port-N`, `ca:cluster` or `ca:workload`",
    ),
    ("corelane_http_errors_total", "`cause`, `status`: see [errors](errors.md)"),
    (
        "corelane_limit_decisions_total",
        "`limit`; `result`: `admitted`, `rejected`, `dry_run_rejected`",
    ),
    ("corelane_problems", "`kind`, `severity`: see [problems](../operate/monitoring.md#problems)"),
    ("corelane_replication_replica_delay_seconds", "`replica`: the number of a node"),
    ("corelane_replication_replica_slow", "`replica`: the number of a node"),
    ("corelane_command_calls_total", "`command`"),
    ("corelane_remote_cluster_up", "`peer`: the other cluster"),
    ("corelane_standby_lag_seconds", "`peer`: the other cluster"),
    ("corelane_standby_generation", "`peer`: the other cluster"),
    ("corelane_standby_role", "`peer`; `role`: `sealed`, `source`, `standby`"),
    ("corelane_command_failures_total", "`command`"),
    ("corelane_stage_seconds", "`stage`, `quantile`"),
    ("corelane_http_request_seconds", "`quantile`"),
    ("corelane_route_requests_total", "`route`, `class`"),
    ("corelane_route_request_seconds", "`route`, `le`"),
    ("corelane_service_requests_total", "`service`, `class`"),
    ("corelane_service_request_seconds", "`service`, `le`"),
];

/// Generates the reference page from the `/metrics` output of a fresh node.
fn page_of(sample: &str) -> String {
    let mut page = String::from(
        "# Metrics\n\n`http://127.0.0.1:9901/metrics` has these metrics in the Prometheus text format. The \
         values of names that end in `_total`\nonly grow. Most metrics also have the label `shard`. \
         [Alerts](../operate/monitoring.md#alerts) lists the important ones.\n\nQuantiles cover the whole time since the \
         node was started. This query has the 99th percentile of the last 5 minutes:\n\n```text\n\
         histogram_quantile(0.99, sum by (le) (rate(corelane_route_request_seconds_bucket[5m])))\n\
         ```\n\n| metric | labels | meaning |\n| --- | --- | --- |\n",
    );
    let mut lines = sample.lines().peekable();
    while let Some(line) = lines.next() {
        let Some((name, help)) = line.strip_prefix("# HELP ").and_then(|it| it.split_once(' '))
        else {
            continue;
        };
        let mut labels: Vec<(String, BTreeSet<String>)> = Vec::new();
        while let Some(sample) = lines.next_if(|line| !line.starts_with("# HELP ")) {
            for (label, value) in labels_of(sample) {
                match labels.iter_mut().find(|(there, _)| there == label) {
                    Some((_, values)) => drop(values.insert(value.to_owned())),
                    None => labels.push((label.to_owned(), BTreeSet::from([value.to_owned()]))),
                }
            }
        }
        let late = LATE_LABELS.iter().find(|(there, _)| *there == name);
        let displayed = late.map_or_else(|| shown_labels(&labels), |(_, text)| (*text).to_owned());
        page += &format!("| `{name}` | {displayed} | {} |\n", help.replace('|', "\\|"));
    }
    page
}

/// Formats labels with their values. The values of `version` and `driver` vary, so they are
/// omitted.
fn shown_labels(labels: &[(String, BTreeSet<String>)]) -> String {
    let displayed = labels.iter().filter(|(label, _)| label != "shard").map(|(label, values)| {
        let values: Vec<String> = values.iter().map(|value| format!("`{value}`")).collect();
        match label.as_str() {
            "version" | "driver" => format!("`{label}`"),
            _ => format!("`{label}`: {}", values.join(", ")),
        }
    });
    displayed.collect::<Vec<_>>().join("; ")
}

/// Parses the labels of a sample `name{label="value",...} 1`. Values must not contain quotes or
/// commas.
fn labels_of(sample: &str) -> impl Iterator<Item = (&str, &str)> {
    let inner = sample.split_once('{').and_then(|(_, rest)| rest.split_once('}'));
    let pairs = inner.map_or("", |(inner, _)| inner).split(',');
    pairs
        .filter_map(|pair| pair.split_once('='))
        .map(|(label, value)| (label, value.trim_matches('"')))
}
