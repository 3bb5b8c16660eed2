//! `corelane-bench scaling` against the real servers. It checks that every workload runs, not how fast.

use std::process::Command;
use std::time::Duration;

use support::http_node::Folder;
use support::machines::Machines;
use support::node::binary;
use support::tools;

#[test]
#[ignore = "all: slow, needs Node.js"]
fn each_workload_has_a_table_and_curves() {
    let dir = Folder::new();
    let mut bench = Command::new(binary().with_file_name("corelane-bench"));
    bench.args([
        "scaling", "--shards", "1,2", "--rounds", "1", "-c", "2", "-d", "1500ms", "--warmup", "0",
    ]);
    bench.args(["get", "multi", "publish", "bullmq", "proxy"]).current_dir(&dir.0);
    bench.env("NODE_PATH", tools::node_modules());
    let tables = Machines::new(1).on(0, || tools::must(&mut bench, Duration::from_secs(120)));
    let rows = |server: &str| tables.lines().filter(|line| line.starts_with(server)).count();
    assert_eq!((rows("| Corelane |"), rows("| memcached ")), (10, 2), "{tables}");
    let image = std::fs::read_to_string(dir.path("scaling.svg")).expect("the image");
    assert_eq!(image.matches("requests a second").count(), 5);
}
