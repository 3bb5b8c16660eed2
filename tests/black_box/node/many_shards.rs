//! A node with many shards: the memory of the idle ones, and their metrics.

use support::{Node, Options, http};

fn start(shards: u64, flags: &[&str]) -> Node {
    let options = Options::default().arg("--shards").arg(shards.to_string());
    Node::start_with(flags.iter().fold(options, |options, flag| options.arg(*flag)))
}

#[test]
fn an_idle_shard_takes_little_memory() {
    let [few, many] =
        [5, 8].map(|shards| start(shards, &["--durability", "none"]).anonymous_bytes());
    let each = many.saturating_sub(few) / 3;
    assert!(each < 4 << 20, "{each} bytes");
}

#[test]
fn a_flag_sums_the_metrics_of_all_shards() {
    let node = start(3, &["--sum-shard-metrics"]);
    for n in 0..30 {
        node.client().call(&format!("SET key{n} v"));
    }
    let page = http::get(node.admin, "/metrics").2;
    assert!(!page.contains("shard=\""), "{page}");
    for line in [
        "corelane_command_calls_total{command=\"set\"} 30\n",
        "corelane_databases 16\n",
        "corelane_http_request_seconds_count 0\n",
    ] {
        assert_eq!(page.matches(&format!("\n{line}")).count(), 1, "{line} in {page}");
    }
}
